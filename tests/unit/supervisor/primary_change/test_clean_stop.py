"""On real nodes: tests/cluster/run/test_stop.py."""

import time
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind, RunningRequest, WorkOfProcess
from litefs_django.supervisor.primary_change import clean_stop


@pytest.mark.parametrize(("left", "seconds"), [(0.0, 0.5), (clean_stop.LITEFS_TIME, 0.5), (2.5, 1.0), (20.0, 1.5)])
def test_a_slow_commit_gets_spare_time(monkeypatch: pytest.MonkeyPatch, left: float, seconds: float) -> None:
    monkeypatch.setattr(clean_stop, "time", Mock(monotonic=float))
    locks = Mock(take=Mock(return_value=[]))
    set(clean_stop.CleanStop(Mock(others=[]), Mock(), Mock(stop=list), locks, Mock()).stop_litefs(left))
    locks.take.assert_called_once_with(seconds, permanently=True)


@pytest.mark.parametrize("ending", ["thread", "time"])
def test_without_systemd_a_stop_serves_while_a_thread_runs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, ending: str
) -> None:
    clock = Mock(return_value=0.0)
    monkeypatch.setattr(clean_stop, "time", Mock(monotonic=clock))
    unfinished_requests.create_file(tmp_path)
    end_thread = WorkOfProcess().add(tmp_path, Kind.THREAD, view=1)
    time.sleep(0.06)  # its start is rounded
    stop = clean_stop.CleanStop(Mock(run_path=tmp_path), Mock(), Mock(), Mock(), Mock())
    statuses = stop.let_views_finish(deadline=10)
    assert next(statuses) == next(statuses)
    with closing(RunningRequest(tmp_path, 1)) as request:
        assert not request.is_held_back(Kind.WRITE)
        assert not request.is_view_held_back()
        if ending == "time":
            clock.return_value = 11.0
            assert not list(statuses)
        end_thread()
        assert not list(statuses)
        stop._step_down(1, "")
        assert not request.is_change_planned()
