"""Loss of the majority while more clients write than the servers have threads."""

from __future__ import annotations

import http.client
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import pytest

from tests.cluster.run.nodes import SupervisedNode, raft_nodes, wait_equal
from tests.machine import free_ports, wait_until
from tests.verdicts import check_duration

pytestmark = pytest.mark.cluster

THREADS = 6
WRITERS = 8  # on each node
APPLICATION = "django.core.{}:get_{}_application"


def command(server: str, port: int) -> list[str]:
    if server == "gunicorn":
        options = [f"--bind=127.0.0.1:{port}", f"--threads={THREADS}", "--no-control-socket"]
        return [sys.executable, "-m", server, APPLICATION.format("wsgi", "wsgi") + "()", *options]
    options = ["--port", str(port), "--lifespan=off", "--no-access-log", "--factory"]
    return [sys.executable, "-m", server, APPLICATION.format("asgi", "asgi"), *options]


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path, server: str) -> Iterator[list[SupervisedNode]]:
    """Start nodes with Raft and the project of tests/cluster/raft."""
    nodes = raft_nodes(3, tmp_path, litefs_binary, LEASE_TTL=1.5)
    ports = free_ports(3)
    for node, port in zip(nodes, ports, strict=True):
        node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
    with ExitStack() as stack:
        for node, port in zip(nodes, ports, strict=True):
            stack.enter_context(node)
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.raft.project"
            node.start(application=command(server, port))
        wait_until(lambda: any(map(has_migrated, nodes)), "the tables are made", context=nodes[0].output)
        wait_equal(nodes)
        yield nodes


def has_migrated(node: SupervisedNode) -> bool:
    return node.is_primary() and not node.run_command("migrate", "--run-syncdb", "-v0").returncode


def ask(node: SupervisedNode, method: str, path: str, **form: str) -> int:
    """Return the status of the response, 0 if there is none."""
    address = urlsplit(node.litefs["NODES"][node.name]["URL"]).netloc
    connection = http.client.HTTPConnection(address, timeout=10)
    try:
        connection.request(method, path, urlencode(form), {"Content-Type": "application/x-www-form-urlencoded"})
        return connection.getresponse().status
    except (OSError, http.client.HTTPException):
        return 0
    finally:
        connection.close()


class Writer:
    """Sends one write to a node, and retries until it succeeds."""

    def __init__(self, node: SupervisedNode, name: str) -> None:
        self.node, self.name = node, name
        self.acknowledged = 0.0  # time.monotonic()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self) -> None:
        while ask(self.node, "POST", "/write/", name=self.name) != 200:
            time.sleep(0.1)
        self.acknowledged = time.monotonic()


@contextmanager
def without_majority(nodes: list[SupervisedNode]) -> Iterator[None]:
    """Suspend the lease processes of the replicas, and wait until the primary has lost its role."""
    (primary,) = (node for node in nodes if node.is_primary())
    processes = [process for node in nodes if node is not primary for process in node.lease_processes()]
    for process in processes:
        process.suspend()
    try:
        primary.wait_for(lambda: not primary.is_primary(), "it is not the primary any more")
        yield
    finally:
        for process in processes:
            process.resume()


@pytest.mark.slow
@pytest.mark.ci_variants("gunicorn")
def test_reads_continue_and_writes_resume(nodes: list[SupervisedNode]) -> None:
    wait_until(lambda: all(ask(node, "POST", "/write/", name="x") == 200 for node in nodes), "all nodes take writes")
    slowest = 0.0
    with without_majority(nodes):
        writers = [Writer(node, f"{node.name}-{number}") for number in range(WRITERS) for node in nodes]
        began = time.monotonic()
        while time.monotonic() < began + 3:
            for node in nodes:
                asked = time.monotonic()
                assert ask(node, "GET", "/read/?visitor=x&hold=0") == 200
                slowest = max(slowest, time.monotonic() - asked)
        assert not any(writer.acknowledged for writer in writers)
    healed = time.monotonic()
    wait_until(lambda: all(writer.acknowledged for writer in writers), "all have written", context=nodes[0].output)
    took = max(writer.acknowledged for writer in writers) - healed
    print(f"slowest read {slowest:.2f} s, all have written after {took:.2f} s")
    # Reads used to get no response within ten seconds.
    assert slowest < 8
    check_duration(took, below=5)
