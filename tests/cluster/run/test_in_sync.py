"""A node without the newest data never becomes the primary by itself, whatever restarts in whatever order.

This is without SYNCHRONOUS_MODE; tests/cluster/raft/test_synchronous.py has the standby.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.raft.in_sync_tracker import InSyncFile
from litefs_django._litefs.start.launch import RAFT_DIRECTORY
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.cluster.run.test_raft import COUNT, create, others, status
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

Start = Callable[..., list[SupervisedNode]]


@pytest.fixture
def start(tmp_path: Path, litefs_binary: Path) -> Iterator[Start]:
    """Start nodes with a migrated database and wait for them."""
    with ExitStack() as stack:

        def start_nodes(*, witnesses: int = 0) -> list[SupervisedNode]:
            nodes = raft_nodes(3, tmp_path, litefs_binary, witnesses=witnesses, LEASE_TTL=1.5, SYNCHRONOUS_MODE=False)
            for node in nodes:
                stack.enter_context(node)
            data = nodes[: len(nodes) - witnesses]
            for node in data:
                node.start("--migrate")
            for node in nodes[len(data) :]:
                node.start_as_witness()
            for node in data:
                node.wait_for_line("app | ")
            wait_until(lambda: in_sync(data[0]) == {node.name for node in data}, "all are in sync", context=logs(nodes))
            return nodes

        yield start_nodes


def in_sync(node: SupervisedNode) -> set[str]:
    """Return the nodes that may become the primary, as `node` knows them."""
    record = ask(node.run_path, "status", timeout=30)["lease"]["in_sync"]
    return set(record["nodes"]) if record else set()


def have_stored(nodes: list[SupervisedNode], away: SupervisedNode) -> bool:
    """Return True if the disks of these nodes say that `away` is not in sync."""
    return all(away.name not in InSyncFile(node.data / RAFT_DIRECTORY).record.nodes for node in nodes)


def logs(nodes: list[SupervisedNode]) -> Callable[[], str]:
    return lambda: "\n".join(f"--- {node.name}\n{node.output()}" for node in nodes)


def count(node: SupervisedNode) -> str:
    return node.run_command("shell", "-c", COUNT).stdout.splitlines()[-1]


@contextmanager
def delayed_litefs(node: SupervisedNode) -> Iterator[None]:
    """Let LiteFS start only after the block, as if it were checking large databases."""
    script, gate = node.directory / "delayed", node.directory / "gate"
    script.write_text(
        f'#!/bin/sh\nwhile [ "$1" = mount -a ! -e {gate} ]; do sleep 0.1; done\nexec {node.binary} "$@"\n'
    )
    script.chmod(0o755)
    node.litefs["BINARY"] = str(script)
    yield
    gate.touch()


@pytest.mark.slow
def test_all_nodes_restart_and_one_was_away(start: Start) -> None:
    """LiteFS on the other two nodes is still checking its databases when the third one asks for the lease."""
    nodes = start()
    primary = primary_of(nodes)
    away, other = others(nodes, primary)
    assert away.stop() == 0
    create(primary, "new")
    wait_equal([primary, other])
    wait_until(lambda: have_stored([primary, other], away), f"{away.name} is not in sync", context=logs(nodes))
    for node in (primary, other):
        node.kill_all()
    with delayed_litefs(primary), delayed_litefs(other):
        for node in nodes:
            node.start()
        refusal = away.wait_for_line("This node cannot become the primary")
    assert f"Start {' or '.join(sorted([primary.name, other.name]))}." in refusal
    assert primary_of(nodes) is not away
    wait_equal(nodes)
    assert count(away) == "groups: 1"

    # The machines with the newest data are replaced.
    assert away.stop() == 0
    create(primary_of([primary, other]), "lost")
    wait_until(lambda: have_stored([primary, other], away), f"{away.name} is not in sync", context=logs(nodes))
    for node in (primary, other):
        node.kill_all()
        shutil.rmtree(node.data)
    for node in nodes:
        node.start()
    away.wait_for_line(f"{' and '.join(sorted([primary.name, other.name]))} may have newer data")
    done = primary.run_command("litefs_promote", away.name, "--accept-data-loss", "--noinput")
    assert done.returncode == 0, done.stdout
    wait_equal(nodes)
    assert count(other) == "groups: 1"


@pytest.mark.slow
def test_the_last_primary_stops_before_an_old_replica_starts(start: Start) -> None:
    *data, _ = start(witnesses=1)
    primary = primary_of(data)
    (replica,) = others(data, primary)
    assert replica.stop() == 0
    create(primary, "new")
    assert primary.stop() == 0
    replica.start()
    replica.wait_for_line("This node cannot become the primary")
    replica.wait_for_line("app | ")
    assert not replica.is_primary()
    assert count(replica) == "groups: 0"
    assert primary.name in " ".join(status(replica)["reasons"])
    primary.start()
    assert primary_of(data) is primary
    wait_equal(data)
    assert count(replica) == "groups: 1"

    # The primary's machine is lost for good.
    assert replica.stop() == 0
    create(primary, "lost")
    wait_until(lambda: in_sync(primary) == {primary.name}, "only the primary is in sync", context=logs(data))
    primary.kill_all()
    replica.start()
    replica.wait_for_line("This node cannot become the primary")
    promote = ("litefs_promote", replica.name, "--accept-data-loss")
    asked = replica.run_command(*promote)
    assert asked.returncode == 1
    assert re.search(rf"Continue with the data of {replica.name}, which ends at \d{{4}}-.* UTC", asked.stdout)
    assert not replica.is_primary()
    done = replica.run_command(*promote, "--noinput")
    assert done.stdout.splitlines()[-1] == f"{replica.name} is the primary now.", done.stdout
    create(replica, "next")

    # The machine returns after all.
    primary.start()
    primary.wait_for_line("Unreplicated: 1 transaction of db.sqlite3")
    wait_equal(data)
    assert count(primary) == "groups: 2"
    assert "is the primary" in replica.run_command(*promote).stdout
