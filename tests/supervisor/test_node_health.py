"""When a node whose writes fail restarts LiteFS. On real nodes: tests/cluster/run/test_broken_node.py."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs.supervisor.damage_watch import DamageWatch
from litefs_django._litefs.supervisor.node_health import NodeHealth
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State


@pytest.mark.parametrize(
    ("state", "is_damaged", "pauses"),
    [
        pytest.param(State.WAITING, True, [2.0], id="the standby takes over"),
        pytest.param(State.ALONE, False, [0.0], id="a restart may help"),
        pytest.param(State.ALONE, True, [], id="LiteFS would not start again"),
        pytest.param(State.REFUSING, True, [], id="the same with strict"),
    ],
)
def test_give_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, state: State, is_damaged: bool, pauses: list[float]
) -> None:
    suspended: list[float] = []
    litefs: Any = SimpleNamespace(healer=SimpleNamespace(is_damaged=False), suspend=suspended.append)
    peers = SimpleNamespace(client=lambda name, timeout: None)
    config: Any = SimpleNamespace(
        name="a", others=["b"], is_elected=True, databases=[], data_path=tmp_path, peers=peers
    )
    monkeypatch.setattr(DamageWatch, "check", lambda watch, name: setattr(litefs.healer, "is_damaged", is_damaged))
    received = ReceivedFileWriter(tmp_path)
    received.set_state(state)
    assert NodeHealth(config, litefs, received)._give_up("db") is bool(pauses)
    assert suspended == pauses
