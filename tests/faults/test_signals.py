"""Signals of nodes with several worker processes."""

import json
import os
import signal
from itertools import pairwise
from typing import Any

import pytest

from tests.support.fixtures import MakeCluster
from tests.support.node import Node


@pytest.fixture
def nodes(make_cluster: MakeCluster) -> list[Node]:
    """Three running nodes, each with another kind of server."""
    django = {"MORE_APPS": ["tests.faults.receivers"]}
    nodes = make_cluster(server="gunicorn", server_options=["--workers=2"], django=django, MAX_LAG=3).nodes
    nodes[0].server_options += ["--preload", "--threads=1"]
    nodes[2].server = "uvicorn"
    for node in nodes:
        node.start()
    return nodes


def sent(node: Node, *names: str) -> list[dict[str, Any]]:
    """Return the signals with these names that the node has sent since it was started."""
    signals = [json.loads(line.partition("signal ")[2]) for line in node.found("app | signal ")]
    return [each for each in signals if each["name"] in names]


def last(node: Node, *names: str) -> dict[str, Any]:
    """Return the last of these signals, or an empty dictionary."""
    return next(reversed(sent(node, *names)), {})


def primary_by_signals(nodes: list[Node]) -> Node | None:
    """Return the primary if the last signals of all nodes agree on it."""
    primaries = [
        node for node in nodes if last(node, "became_primary", "became_replica").get("name") == "became_primary"
    ]
    named = {last(node, "primary_changed").get("primary") for node in nodes}
    return primaries[0] if named == {node.name for node in primaries} and len(primaries) == 1 else None


def wait_for_primary(nodes: list[Node]) -> Node:
    primary = nodes[0].wait_for(lambda: primary_by_signals(nodes), "signals of one primary")
    assert primary is not None
    return primary


def wait_for_health(node: Node, *, is_healthy: bool) -> list[str]:
    """Wait until the last health_changed says this. Return its problems."""

    def matching() -> dict[str, Any]:
        found = last(node, "health_changed")
        return found if found.get("is_healthy") is is_healthy else {}

    return list(node.wait_for(matching, f"is_healthy={is_healthy}")["problems"])


def assert_not_repeated(node: Node) -> None:
    """Check that each signal reports a change since the last one."""
    changes = sent(node, "primary_changed")
    primaries = [None, *(each["primary"] for each in changes)]
    assert [each["previous"] for each in changes] == primaries[:-1]
    health = [each["is_healthy"] for each in sent(node, "health_changed")]
    roles = [each["name"] for each in sent(node, "became_primary", "became_replica")]
    for values in (primaries, health, roles):
        assert all(value != following for value, following in pairwise(values)), node.output()


def test_signals(nodes: list[Node]) -> None:
    senders = {}
    for node in nodes:
        assert wait_for_health(node, is_healthy=True) == []
        (senders[node.name],) = {each["pid"] for each in sent(node, "primary_changed", "health_changed")}
        assert senders[node.name] != node.application_process().pid, "the server's main process runs receivers"
        assert node.found("ValueError: This receiver always fails.")
        stored = node.run_path / "signals"
        node.wait_for(lambda: '"is_healthy": true' in stored.read_text(), "the state is stored")  # noqa: B023

    # Another process takes over, and does not repeat what was sent.
    first = wait_for_primary(nodes)
    others = [node for node in nodes if node is not first]
    for node in others:
        os.kill(senders[node.name], signal.SIGKILL)
    first.kill("all")
    second = wait_for_primary(others)
    second.wait_for_line("a receiver has written")
    for node in others:
        assert last(node, "primary_changed")["pid"] != senders[node.name]
        assert_not_repeated(node)

    # The last node has no majority.
    second.kill("all")
    (third,) = (node for node in others if node is not second)
    assert third.name in wait_for_health(third, is_healthy=False)[0]

    # A node that is restarted sends its state again.
    first.start()
    wait_for_primary([first, third])
    for node in (first, third):
        wait_for_health(node, is_healthy=True)
        assert_not_repeated(node)
