"""When a node whose writes fail restarts LiteFS. On real nodes: tests/faults/test_broken_node.py."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.supervisor.watches.damaged_database import DamageWatch
from litefs_django._litefs.supervisor.watches.node_health import NodeHealth
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State
from tests.support.machine import free_ports


@pytest.mark.parametrize(
    ("grant", "state", "is_damaged", "has_recovered", "pauses"),
    [
        pytest.param(1, State.WAITING, True, False, [2.0], id="the standby takes over"),
        pytest.param(1, State.ALONE, False, False, [0.0], id="a restart may help"),
        pytest.param(1, State.ALONE, True, False, [], id="LiteFS would not start again"),
        pytest.param(1, State.REFUSING, True, False, [], id="the same with strict"),
        pytest.param(0, State.WAITING, True, False, [], id="the same without SYNCHRONOUS_MODE, if no node answers"),
        pytest.param(1, State.ALONE, False, True, [], id="writes have continued during the check"),
    ],
)
def test_give_up(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    grant: int,
    state: State,
    is_damaged: bool,
    has_recovered: bool,
    pauses: list[float],
) -> None:
    suspended: list[float] = []
    litefs: Any = SimpleNamespace(repair=SimpleNamespace(is_damaged=False), suspend=suspended.append)
    (port,) = free_ports(1)
    peers = Peers(dict.fromkeys("ab", f"http://127.0.0.1:{port}"))
    config: Any = SimpleNamespace(
        name="a", others=["b"], is_elected=True, databases=[], data_path=tmp_path, peers=peers
    )
    monkeypatch.setattr(
        DamageWatch, "check_database", lambda watch, name: setattr(litefs.repair, "is_damaged", is_damaged)
    )
    received = ReceivedFileWriter(tmp_path)
    received.begin(grant)
    received.set_state(state)
    assert NodeHealth(config, litefs, received)._give_up("db", lambda: has_recovered) is bool(pauses)
    assert suspended == pauses
