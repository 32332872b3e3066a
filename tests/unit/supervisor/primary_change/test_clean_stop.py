"""On real nodes: tests/cluster/run/test_stop.py."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from litefs_django.supervisor.primary_change import clean_stop


@pytest.mark.parametrize(("left", "seconds"), [(0.0, 0.5), (clean_stop.LITEFS_TIME, 0.5), (2.5, 1.0), (20.0, 1.5)])
def test_a_slow_commit_gets_spare_time(monkeypatch: pytest.MonkeyPatch, left: float, seconds: float) -> None:
    monkeypatch.setattr(clean_stop, "time", Mock(monotonic=float))
    locks = Mock(take=Mock(return_value=[]))
    set(clean_stop.CleanStop(Mock(others=[]), Mock(), Mock(stop=list), locks, Mock()).stop_litefs(left))
    locks.take.assert_called_once_with(seconds, permanently=True)
