"""litefs_status and litefs_check say which node receives each write, on two nodes with data and a witness."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.run.nodes import SupervisedNode, primary_of, raft_nodes
from tests.cluster.run.test_raft import others, status
from tests.cluster.run.test_raft_check import findings

pytestmark = pytest.mark.cluster


@pytest.fixture
def nodes(request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path) -> Iterator[list[SupervisedNode]]:
    """Two nodes with data, and a witness. An indirect parameter is SYNCHRONOUS_MODE."""
    with ExitStack() as stack:
        found = raft_nodes(3, tmp_path, litefs_binary, witnesses=1, SYNCHRONOUS_MODE=getattr(request, "param", True))
        *data, witness = [stack.enter_context(node) for node in found]
        for node in data:
            node.start("--migrate")
        witness.start_as_witness()
        for node in data:
            node.wait_for_line("app | ")
        yield found


def wait_for_status(node: SupervisedNode, **expected: Any) -> dict[str, Any]:
    """Wait until litefs_status reports these values on this node. Return all that it reports."""
    found: dict[str, Any] = {}

    def is_reported() -> bool:
        found.update(status(node))
        return expected.items() <= found.items()

    node.wait_for(is_reported, f"litefs_status reports {json.dumps(expected)}")
    return found


@pytest.mark.slow
def test_standby(nodes: list[SupervisedNode]) -> None:
    *data, witness = nodes
    primary = primary_of(data)
    (replica,) = others(data, primary)
    for node in nodes:
        wait_for_status(node, healthy=True, standby=replica.name, alone_since=None)

    replica.kill_all()
    primary.wait_for_line("No other node receives writes")
    for node in (primary, witness):
        found = wait_for_status(node, standby=None)
        assert found["alone_since"]
        assert any(f"only {primary.name} has each write" in reason for reason in found["reasons"])
        assert {it["name"]: it["in_sync"] for it in found["nodes"] if it["in_sync"] is not None} == {
            primary.name: True,
            replica.name: False,
        }
    assert "in sync" in {finding["subject"] for finding in findings(primary)}

    replica.litefs["SYNCHRONOUS_MODE"] = "strict"
    replica.start("--migrate")
    replica.wait_for_line("app | ")
    wait_for_status(primary, healthy=True, standby=replica.name, alone_since=None)
    (finding,) = (it for it in findings(primary) if (it["subject"], it["level"]) == ("settings", "warning"))
    assert finding["message"].startswith(
        f'LITEFS["SYNCHRONOUS_MODE"] is strict on {replica.name}, but True on {primary.name}.'
    )

    assert replica.run_command("litefs_promote", replica.name).returncode == 0
    wait_for_status(replica, healthy=True, standby=primary.name)
    primary.kill_all()
    for node in (replica, witness):
        node.wait_for(
            lambda node=node: any("refuses all writes" in reason for reason in status(node)["reasons"]),  # type: ignore[misc]
            "litefs_status reports that writes are refused",
        )
        assert wait_for_status(node, standby=None)["alone_since"] is None
