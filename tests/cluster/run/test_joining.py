"""Nodes that do not fit into the running cluster are refused before their LiteFS starts."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.run.applications import IDLE, python
from tests.cluster.run.conftest import StartNodes
from tests.cluster.run.nodes import DATABASE, SupervisedNode, raft_nodes, wait_equal
from tests.machine import free_ports, mount_points, suspend

pytestmark = pytest.mark.cluster


def refusal(node: SupervisedNode) -> str:
    node.start()
    assert node.wait() == 1, node.output()
    assert "Traceback" not in node.output()
    assert not node.found("litefs | ")
    assert str(node.mount) not in mount_points()
    return node.output()


def start_with_content(nodes: Sequence[SupervisedNode]) -> None:
    """Start all nodes with the project's tables."""
    for node in nodes:
        node.start_and_wait("--migrate")


def test_second_static_primary(start_nodes: StartNodes) -> None:
    first, second = start_nodes(2)
    first.start_and_wait()
    second.litefs["PRIMARY"] = "node2"
    assert "LITEFS[\"PRIMARY\"] is 'node2' on this node, but 'node1' is the primary" in refusal(second)
    assert first.stop() == 0


def test_replica_with_the_wrong_primary(start_nodes: StartNodes) -> None:
    first, _, third = start_nodes(3)
    first.start_and_wait()
    third.litefs["PRIMARY"] = "node2"
    assert "set it to 'node1'" in refusal(third)
    assert first.stop() == 0


@pytest.mark.slow
def test_wrong_primary_that_does_not_answer(start_nodes: StartNodes) -> None:
    first, second, third = start_nodes(3)
    first.start_and_wait()
    second.start_and_wait()
    assert first.stop() == 0
    third.litefs["PRIMARY"] = "node2"
    third.start()
    third.wait_for_line("litefs_run | waiting for node2, the PRIMARY: it is a replica of")
    assert not third.found("app | ")
    assert third.stop() == 0
    assert second.stop() == 0


def test_primary_with_an_empty_disk(start_nodes: StartNodes) -> None:
    first, second = start_nodes(2)
    start_with_content([first, second])
    wait_equal([first, second])
    held = second.detector.position(DATABASE)
    assert first.stop() == 0
    shutil.rmtree(first.data)
    output = refusal(first)
    assert f"database '{DATABASE}' is missing in" in output
    assert "set LITEFS[\"PRIMARY\"] to 'node2'" in output
    assert second.detector.position(DATABASE) == held
    assert second.stop() == 0


@pytest.mark.slow
def test_primary_with_an_old_disk(start_nodes: StartNodes) -> None:
    """Restored from a backup of DATA_PATH."""
    first, second = start_nodes(2)
    first.start("--migrate", application=["true"])
    assert first.wait() == 0
    shutil.copytree(first.data, first.directory / "old")
    first.start_and_wait(application=write_and_idle())
    second.start_and_wait()
    wait_equal([first, second])
    assert first.stop() == 0
    shutil.rmtree(first.data)
    (first.directory / "old").rename(first.data)
    assert "the newer transactions would be lost" in refusal(first)
    assert second.stop() == 0


@pytest.mark.slow
def test_recovery_from_an_empty_disk(start_nodes: StartNodes) -> None:
    """Make the replica the primary, as the error message suggests."""
    nodes = first, second = start_nodes(2)
    start_with_content(nodes)
    wait_equal(nodes)
    held = second.detector.position(DATABASE)
    assert first.stop() == 0
    assert second.stop() == 0
    shutil.rmtree(first.data)
    for node in nodes:
        node.litefs["PRIMARY"] = "node2"
    second.start_and_wait()
    first.start_and_wait()
    wait_equal(nodes)
    assert first.detector.position(DATABASE) == held
    assert first.stop() == 0
    assert second.stop() == 0


def test_node_of_another_cluster(start_nodes: StartNodes) -> None:
    first, second = start_nodes(2)
    first.start_and_wait()
    second.data.mkdir(parents=True, mode=0o700)
    (second.data / "clusterid").write_text("LFSC0123456789ABCDEF\n")
    output = refusal(second)
    assert "belongs to cluster LFSC0123456789ABCDEF, but node1 to cluster LFSC" in output
    assert "move" in output
    assert first.stop() == 0


@pytest.mark.slow
def test_second_machine_with_the_same_name(tmp_path: Path, litefs_binary: Path) -> None:
    """It starts only after the first one has stopped. The other nodes notice a power failure a little later."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(node) for node in raft_nodes(3, tmp_path, litefs_binary)]
        for node in nodes:
            node.start()
        for node in nodes:
            node.wait_for_line("app | ")
        old = nodes[2]
        address = {"ADDRESS": "127.0.0.1", "RELAY_PORT": free_ports(1)[0]}
        litefs = {**old.litefs, "NODES": {**old.litefs["NODES"], old.name: address}}
        new = stack.enter_context(SupervisedNode(litefs, tmp_path / "new", litefs_binary))
        assert "node3 is already running on another machine. Stop litefs_run there first" in refusal(new)
        for process in old.lease_processes():
            process.suspend()  # it keeps its connections, as after a power failure
        new.start()
        new.wait_for_line("litefs | ")


@pytest.mark.slow
def test_nodes_that_do_not_answer_are_ignored(start_nodes: StartNodes) -> None:
    first, second = start_nodes(2)
    first.start_and_wait()
    second.start_and_wait()
    litefs = second.litefs_process()
    assert first.stop() == 0
    suspend(litefs.pid)
    try:
        first.start_and_wait()
    finally:
        litefs.resume()
    assert first.stop() == 0
    assert second.stop() == 0


def write_and_idle() -> list[str]:
    """Return an application that writes one row and then idles."""
    return python(
        "import django; django.setup()\n"
        "from django.contrib.auth.models import Group; Group.objects.create(name='new')\n" + IDLE
    )
