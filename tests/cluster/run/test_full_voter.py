"""Elections while the disk of a node that is not the primary is completely full."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

import pytest

from litefs_django._litefs.raft.raft_file import RaftFile
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.cluster.run.test_full_disk import create
from tests.cluster.run.test_raft import others
from tests.disks import disk_with_few_inodes
from tests.machine import exhaust_disk, small_disk

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.django_db(databases=[]),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a disk"),
]

Disk = Callable[[Path], AbstractContextManager[None]]
Start = Callable[..., list[SupervisedNode]]
SLOW = pytest.mark.raft


@pytest.fixture
def start(tmp_path: Path, litefs_binary: Path) -> Iterator[Start]:
    """Return a function that starts three nodes, each on a disk of its own. It returns the primary first."""

    def start(disk: Disk, witnesses: int = 0, **litefs: Any) -> list[SupervisedNode]:
        nodes = raft_nodes(3, tmp_path, litefs_binary, witnesses=witnesses, **litefs)
        data_nodes = nodes[: 3 - witnesses]
        for node in nodes:
            stack.enter_context(disk(node.data))
            node.data.chmod(0o700)
            stack.enter_context(node)
            node.start("--migrate") if node in data_nodes else node.start_as_witness()
        for node in data_nodes:
            node.wait_for_line("app | ")
        primary = primary_of(data_nodes)
        primary.wait_for(primary.has_standby, "there is a standby")
        create(primary, "one")
        wait_equal(data_nodes)
        return [primary, *others(nodes, primary)]

    with ExitStack() as stack:
        yield start


def restart_lease_process(node: SupervisedNode) -> None:
    votes = len(node.found("This node votes."))
    node.lease_processes()[0].kill()
    node.wait_for_line("This node votes.", votes + 1, timeout=30)


def assert_takes_over(free: SupervisedNode, full: SupervisedNode) -> None:
    free.wait_for(free.is_primary, "the node with free space is the primary", timeout=30)
    create(free, "after the failover")
    assert RaftFile(full.data / "raft").record.term == free.lease_status()["term"]
    assert not full.found("cannot vote")
    assert not full.found("Cannot write")


def standby_first(primary: SupervisedNode, replicas: list[SupervisedNode]) -> list[SupervisedNode]:
    standby = primary.standby_name()
    return sorted(replicas, key=lambda node: node.name != standby)


@pytest.mark.slow
@pytest.mark.parametrize("disk", [small_disk, pytest.param(disk_with_few_inodes, marks=SLOW)])
@pytest.mark.ci_variants("small_disk")
def test_full_standby_is_replaced_and_votes(start: Start, disk: Disk) -> None:
    primary, *replicas = start(disk)
    full, free = standby_first(primary, replicas)
    exhaust_disk(full.data)
    primary.wait_for(lambda: primary.standby_name() == free.name, "the other replica is the standby", timeout=30)
    create(primary, "two")  # the full node cannot apply it
    restart_lease_process(full)
    exhaust_disk(full.data)
    primary.kill_all()
    assert_takes_over(free, full)


@SLOW
def test_full_standby_passes_the_role_on(start: Start) -> None:
    """The primary fails before it has replaced its standby, so no other node may take over."""
    primary, *replicas = start(small_disk)
    full, free = standby_first(primary, replicas)
    primary.kill_all()
    exhaust_disk(full.data)
    assert_takes_over(free, full)


@SLOW
def test_full_witness_votes(start: Start) -> None:
    primary, free, full = start(disk_with_few_inodes, witnesses=1)
    exhaust_disk(full.data)
    restart_lease_process(full)
    primary.kill_all()
    assert_takes_over(free, full)


@SLOW
def test_node_with_space_wins(start: Start) -> None:
    """Both replicas are in sync, and have the same data."""
    primary, full, free = start(disk_with_few_inodes, SYNCHRONOUS_MODE=False)
    primary.wait_for(lambda: len(primary.lease_status()["in_sync"]["nodes"]) == 3, "all nodes are in sync")
    grants = primary.lease_status()["state"]["grants"]
    exhaust_disk(full.data)
    primary.kill_all()
    assert_takes_over(free, full)
    assert free.lease_status()["state"]["grants"] == grants + 1
