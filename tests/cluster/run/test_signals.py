"""Signals of nodes with several worker processes."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.run.nodes import SupervisedNode, raft_nodes
from tests.machine import free_ports

pytestmark = pytest.mark.cluster

SITE = "tests.cluster.run.signal_site"
GUNICORN = [sys.executable, "-m", "gunicorn", f"{SITE}:wsgi()", "--workers=2", "--no-control-socket"]
UVICORN = [sys.executable, "-m", "uvicorn", "--factory", f"{SITE}:asgi", "--workers=2", "--lifespan=off"]


@pytest.fixture
def nodes(tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Three running nodes, each with another kind of server."""
    with ExitStack() as stack:
        # On a busy machine a node may lose a shorter lease.
        nodes = raft_nodes(3, tmp_path, litefs_binary, LEASE_TTL=6, MAX_LAG=3)
        for node, port in zip(nodes, free_ports(3), strict=True):
            node.environment["DJANGO_SETTINGS_MODULE"] = "tests.cluster.forwarding.project_settings"
            node.litefs["NODES"][node.name]["URL"] = f"http://127.0.0.1:{port}"
        for node in nodes:
            start(stack.enter_context(node))
        yield nodes


def start(node: SupervisedNode) -> None:
    port = node.litefs["NODES"][node.name]["URL"].rpartition(":")[2]
    servers = {
        "node1": [*GUNICORN, f"--bind=127.0.0.1:{port}", "--preload"],
        "node2": [*GUNICORN, f"--bind=127.0.0.1:{port}", "--threads=4"],
        "node3": [*UVICORN, f"--port={port}"],
    }
    node.start(application=servers[node.name])


def sent(node: SupervisedNode, *names: str) -> list[dict[str, Any]]:
    """Return the signals with these names that the node has sent since it was started."""
    signals = [json.loads(line.partition("signal ")[2]) for line in node.found("app | signal ")]
    return [each for each in signals if each["name"] in names]


def last(node: SupervisedNode, *names: str) -> dict[str, Any]:
    """Return the last of these signals, or an empty dictionary."""
    return next(reversed(sent(node, *names)), {})


def primary_by_signals(nodes: list[SupervisedNode]) -> SupervisedNode | None:
    """Return the primary if the last signals of all nodes agree on it."""
    primaries = [
        node for node in nodes if last(node, "became_primary", "became_replica").get("name") == "became_primary"
    ]
    named = {last(node, "primary_changed").get("primary") for node in nodes}
    return primaries[0] if named == {node.name for node in primaries} and len(primaries) == 1 else None


def wait_for_primary(nodes: list[SupervisedNode]) -> SupervisedNode:
    nodes[0].wait_for(lambda: primary_by_signals(nodes), "signals of one primary")
    primary = primary_by_signals(nodes)
    assert primary is not None
    return primary


def wait_for_health(node: SupervisedNode, *, is_healthy: bool) -> list[str]:
    """Wait until the last health_changed says this. Return its problems."""
    node.wait_for(lambda: last(node, "health_changed").get("is_healthy") is is_healthy, f"is_healthy={is_healthy}")
    problems: list[str] = last(node, "health_changed")["problems"]
    return problems


def assert_not_repeated(node: SupervisedNode) -> None:
    """Check that each signal reports a change since the last one."""
    primaries = [None, *(each["primary"] for each in sent(node, "primary_changed"))]
    assert [each["previous"] for each in sent(node, "primary_changed")] == primaries[:-1]
    health = [each["is_healthy"] for each in sent(node, "health_changed")]
    roles = [each["name"] for each in sent(node, "became_primary", "became_replica")]
    for values in (primaries, health, roles):
        assert all(value != following for value, following in pairwise(values)), node.output()


@pytest.mark.slow
def test_signals(nodes: list[SupervisedNode]) -> None:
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
    first.kill_all()
    second = wait_for_primary(others)
    second.wait_for_line("a receiver has written")
    for node in others:
        assert last(node, "primary_changed")["pid"] != senders[node.name]
        assert_not_repeated(node)

    # The last node has no majority.
    second.kill_all()
    (third,) = (node for node in others if node is not second)
    assert third.name in wait_for_health(third, is_healthy=False)[0]

    # A node that is restarted sends its state again.
    start(first)
    wait_for_primary([first, third])
    for node in (first, third):
        wait_for_health(node, is_healthy=True)
        assert_not_repeated(node)
