"""Switchover when the primary's disk is full."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from django.contrib.auth.models import Group

from tests.cluster.run.connections import connection_to
from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes, wait_equal
from tests.cluster.run.test_raft import others
from tests.machine import fill_disk, small_disk

pytestmark = [pytest.mark.cluster, pytest.mark.django_db(databases=[])]

# Free bytes with which a disk counts as full, but LiteFS still runs.
ALMOST_FULL = 1 << 19


@pytest.fixture
def disks() -> Iterator[ExitStack]:
    """Small disks, removed after the nodes."""
    with ExitStack() as stack:
        yield stack


def create(node: SupervisedNode, name: str) -> None:
    with closing(connection_to(node)) as connection:
        Group.objects.using(connection.alias).create(name=name)


def start(nodes: Sequence[SupervisedNode], disks: ExitStack) -> SupervisedNode:
    """Start each node on its own small disk. Return the primary."""
    for node in nodes:
        disks.enter_context(small_disk(node.data))
        node.data.chmod(0o700)
        node.start("--migrate")
    for node in nodes:
        node.wait_for_line("app | ")
    primary = primary_of(nodes)
    create(primary, "one")
    wait_equal(nodes)
    return primary


@pytest.mark.slow
def test_switches_over_to_a_node_with_free_space(disks: ExitStack, tmp_path: Path, litefs_binary: Path) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        old = start(nodes, disks)
        full, free = others(nodes, old)
        filler = fill_disk(full.data, ALMOST_FULL)
        fillers = [fill_disk(old.data)]
        free.wait_for(free.is_primary, "the node with free space is the primary")
        create(free, "two")

        # All disks are full: the primary stays, logs it once, and switches over once another node has free space.
        fillers.append(fill_disk(free.data, ALMOST_FULL))
        free.wait_for_line("still the primary: No other node is known to have free space.")
        filler.unlink()
        full.wait_for(full.is_primary, "the node with free space is the primary again")
        assert len(free.found("No other node is known to have free space.")) == 1
        create(full, "three")

        for each in fillers:
            each.unlink()
        wait_equal(nodes)


@pytest.mark.slow
def test_a_full_disk_does_not_damage_the_database(disks: ExitStack, tmp_path: Path, litefs_binary: Path) -> None:
    """The old primary has no room to move its last transactions from the WAL into the database file."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        old = start(nodes, disks)
        with closing(connection_to(old)) as connection:
            # The database file grows by these pages once the WAL is written into it. Closing the connection does that.
            groups = [Group(name=f"{number:0150}") for number in range(500)]
            Group.objects.using(connection.alias).bulk_create(groups)
            filler = fill_disk(old.data)
            old.wait_for_line("LiteFS could not write its last transactions into the database file, restarting it")
        new = primary_of(others(nodes, old))
        create(new, "two")
        filler.unlink()
        wait_equal(nodes)
        old.wait_for_line("this node is a replica of")
        create(new, "three")
        wait_equal(nodes)


@pytest.mark.consul
def test_full_nodes_do_not_pass_the_role_around(disks: ExitStack, consul_nodes: list[SupervisedNode]) -> None:
    """With Consul, the supervisors cannot ask each other for free space."""
    primary = start(consul_nodes, disks)
    for node in consul_nodes:
        fill_disk(node.data, ALMOST_FULL)
    primary.wait_for_line("still the primary: All nodes may be full")
    assert primary.is_primary()
    assert [len(node.found("is the primary now.")) for node in consul_nodes] == [1, 1]
