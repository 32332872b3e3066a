"""Actions on a node that several tests and benchmarks need."""

import random
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import psutil

from litefs_django.ipc import supervised
from litefs_django.ipc.node_file import NodeFile
from tests.support.cluster import Cluster
from tests.support.disks import lose_unsynced, mount_again
from tests.support.node import Node

_WRITE = """
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS large (content)")
    for _ in range({}):
        cursor.execute("INSERT INTO large VALUES (randomblob(1000000))")
"""

_TRANSACTION = """
import time
from django.db import connection, transaction
with transaction.atomic(), connection.cursor() as cursor:
    while True:
        cursor.execute({!r})
        print("open", flush=True)
        time.sleep(0.2)
"""


def write_megabytes(node: Node, megabytes: int) -> str:
    """Write them in one transaction, a row for each. Return the output."""
    done = node.run_command("shell", "-v0", "-c", _WRITE.format(megabytes), timeout=600)
    assert done.returncode == 0, done.stdout
    return done.stdout


@contextmanager
def open_transaction(node: Node, sql: str = "SELECT count(*) FROM cluster_tag") -> Iterator[subprocess.Popen[str]]:
    """Yield a process that repeats this statement in one transaction."""
    command = [sys.executable, str(node.manage), "shell", "-v0", "-c", _TRANSACTION.format(sql)]
    # With this mark, the shell does not wait for a node that lags or is cut off.
    environment = node.variables() | {supervised.VARIABLE: "1"}
    with node.popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"
            yield process
        finally:
            process.kill()


@contextmanager
def without_power(cluster: Cluster, *nodes: Node) -> Iterator[None]:
    """All processes and links of these nodes disappear at once. Only the links return after the block."""
    cluster.network.isolate(*map(cluster.host, nodes))
    for node in nodes:
        node.kill("all")
    yield
    cluster.network.heal()


def cut_power(cluster: Cluster, nodes: Sequence[Node], chance: random.Random) -> None:
    """The nodes send no further packet, and lose their processes and what they have not synced. They need `disks`."""
    for node in nodes:
        cluster.network.limit(cluster.host(node), 0)
        for process in node.processes("all"):
            with suppress(psutil.NoSuchProcess):
                process.suspend()
    for node in nodes:
        lose_unsynced(node.data, chance)
        node.kill("all")


def boot(cluster: Cluster, node: Node) -> None:
    """Bring back the disk and the link after `cut_power`, with an empty RUN_PATH. The node does not start."""
    node.clean_up()
    mount_again(node.data)
    shutil.rmtree(node.run_path)
    node.node_file = NodeFile(node.run_path)
    cluster.network.limit(cluster.host(node), None)


@contextmanager
def firewall(node: Node, rules: str) -> Iterator[None]:
    """Apply these rules of nftables on the node's simulated host."""
    assert node.prefix, "The rules would apply to the whole machine"
    subprocess.run([*node.prefix, "nft", "-f", "-"], input=rules, text=True, check=True)
    yield
    subprocess.run([*node.prefix, "nft", "flush", "ruleset"], check=True)


def on_input(rule: str) -> str:
    return f"table ip test {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
