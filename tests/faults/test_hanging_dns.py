"""The nodes know each other by host names, and the resolver stops answering."""

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.network import network_problem
from tests.support.requirements import require
from tests.support.traffic import Traffic

_RESOLVER = """
for file in hosts resolv.conf; do
    mount --make-private "$(findmnt --noheadings --first-only --output TARGET --target "/etc/$file")"
    mount --bind "$0/$file" "/etc/$file"
done
exec "$@"
"""


@pytest.fixture(autouse=True)
def _shared_directory(tmp_path: Path) -> Iterator[None]:
    """Let the test see the mounts that the nodes make in their own namespaces."""
    require(network_problem())
    subprocess.run(["mount", "--bind", "--make-shared", tmp_path, tmp_path], check=True)
    yield
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_failover(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """A lookup takes 150 seconds, which is longer than the test waits for a write."""
    cluster = make_cluster(network=True, server="gunicorn")
    resolver = cluster.nodes[0]
    (tmp_path / "resolv.conf").write_text(f"nameserver {resolver.address}\noptions timeout:30 attempts:5\n")
    (tmp_path / "hosts").write_text("".join(f"{node.address} {node.name}\n" for node in cluster.nodes))
    for node in cluster.nodes:
        node.member.update(ADDRESS=node.name, URL=f"http://{node.name}:{node.port}")
        node.prefix += ["unshare", "--mount", "--propagation=unchanged", "sh", "-ec", _RESOLVER, str(tmp_path)]
    cluster.start()
    with Traffic(cluster.nodes) as traffic, resolver.on_host(), socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind((resolver.address, 53))
        (tmp_path / "hosts").write_text("")
        cluster.primary.kill("all")
        traffic.wait_for_writes(cluster.answering)
