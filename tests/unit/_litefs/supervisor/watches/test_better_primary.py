"""The nodes are fakes: real roles rarely change twice between two checks. See also test_distances.py."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from litefs_django._litefs.supervisor.primary_change.preference import WAITS
from litefs_django._litefs.supervisor.watches import better_primary


def test_the_role_returns_before_the_next_check(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, litefs, switchovers = Mock(), Mock(), Mock(is_stopping=False)
    monkeypatch.setattr(better_primary, "time", clock)
    litefs.lease.status().layout = Mock(best_primaries=list, priority=lambda name: 1)
    watch = better_primary.BetterPrimaryWatch(Mock(databases=()), switchovers, litefs)
    monkeypatch.setattr(watch, "_find_better", lambda status: ["web2"])
    for clock.monotonic.return_value in (0, WAITS[0]):
        watch.check()
    assert (switchovers.promote.call_count, watch.waits) == (1, {})
    watch.check()
    assert (switchovers.promote.call_count, watch.waits) == (1, {"web2": WAITS[0]})
