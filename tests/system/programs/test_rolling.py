"""Planned changes behind HAProxy, without an error for any visitor."""

import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import ROOT
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.visitor import Visitor
from tests.system.programs.proxy import Proxy

ADDED = "field_of_the_new_release"
DRAIN_TIME = 3  # seconds, as in the documentation


@contextmanager
def visited(cluster: Cluster) -> Iterator[None]:
    """Two visitors write and read their writes back, and two only read. Each request must succeed."""
    with Proxy("haproxy", cluster.nodes, cluster.directory) as proxy:
        # HAProxy uses each server until its first check.
        expected = [[f"web{cluster.host(node)}" for node in nodes] for nodes in (cluster.answering, [cluster.primary])]
        cluster.wait_for(lambda: [*map(proxy.healthy_servers, ("nodes", "primary"))] == expected, "all are checked")
        with Traffic([proxy] * 2, Visitor.write, Visitor.read) as traffic:
            for _ in range(2):
                traffic.add(proxy, Visitor.read)
            yield
            traffic.wait_for_writes()
    sys.stdout.write(proxy.log.read_text()[-5000:])
    traffic.check(cluster)


def restart_all(cluster: Cluster) -> None:
    """Restart a replica, the primary, then the others. Like a deploy, wait only for the readiness check."""
    replica, *others = sorted(cluster.answering, key=Node.is_primary)
    for node in (replica, *reversed(others)):
        node.stop()
        node.start_and_wait()


@pytest.mark.exhaustive
def test_upgrade(start_cluster: MakeCluster, tmp_path: Path) -> None:
    """Old and new releases run side by side, first during the upgrade, then on the way back."""
    release = create_release(tmp_path / "release")
    cluster = start_cluster(server="uvicorn", DRAIN_TIME=DRAIN_TIME)
    with visited(cluster):
        for path in (f"{release}:{ROOT}", str(ROOT)):
            for node in cluster.nodes:
                node.environment["PYTHONPATH"] = path
            restart_all(cluster)
            assert [bool(node.found(ADDED)) for node in cluster.nodes] == [str(release) in path] * 3


@pytest.mark.exhaustive  # test_members.py has each of these steps
def test_grow(make_cluster: MakeCluster) -> None:
    """From one node to three, and back to one. The primary is removed each time."""
    cluster = make_cluster(server="gunicorn", DRAIN_TIME=DRAIN_TIME)
    first, second, third = cluster.nodes

    def add(node: Node) -> None:
        node.start_and_wait()
        first.succeed("litefs_members", "--add", node.name)

    cluster.use_members([first])
    cluster.start(nodes=[first])
    # The restart of a single node interrupts the site.
    cluster.use_members(cluster.nodes)
    restart_all(cluster)
    with visited(cluster):
        add(second)
        add(third)
        cluster.wait_voting()
        while len(cluster.answering) > 1:
            other, *_, primary = sorted(cluster.answering, key=Node.is_primary)
            other.succeed("litefs_promote", other.name)
            other.succeed("litefs_members", "--remove", primary.name)
            primary.stop()
            cluster.use_members(cluster.answering)


def create_release(directory: Path) -> Path:
    """Copy the package, and add a field to the hello, the replicated state and the Raft file.

    The supervisor prints its name.
    """
    package = directory / "litefs_django"
    shutil.copytree(ROOT / "litefs_django", package, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("Hello", "State", "PersistentState"):
        (path,) = (path for path in package.glob("cluster/raft/**/*.py") if f"\nclass {name}:" in path.read_text())
        changed, count = re.subn(
            rf'(?s)(\nclass {name}:\n    """.*?"""\n)', rf'\1\n    {ADDED}: str = "default"', path.read_text()
        )
        assert count == 1
        path.write_text(changed)
    with (package / "supervisor" / "supervisor.py").open("a") as file:
        file.write(f"\nprint({ADDED!r}, flush=True)\n")
    return directory
