from __future__ import annotations

from contextlib import closing
from pathlib import Path

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.unfinished_requests import Kind
from litefs_django._litefs.unfinished_tasks import Drain, counted_as


def may_start(run_path: Path) -> set[Kind]:
    kinds = set()
    for kind in (Kind.TASK, Kind.JOB, Kind.WRITE, Kind.PAGE):
        with counted_as(kind, run_path) as is_allowed:
            if is_allowed:
                kinds.add(kind)
    return kinds


def test_jobs_are_held_back_last_and_requests_never(tmp_path: Path) -> None:
    unfinished_requests.create_file(tmp_path)
    with closing(Drain(tmp_path)) as drain:
        for kind, name in ((Kind.TASK, "a task"), (Kind.JOB, "a cron job")):
            with counted_as(kind, tmp_path):
                assert drain.find_running() == name
                assert may_start(tmp_path) == {Kind.JOB, Kind.WRITE, Kind.PAGE}
        assert drain.find_running() == ""
        assert may_start(tmp_path) == {Kind.WRITE, Kind.PAGE}
    assert len(may_start(tmp_path)) == 4


def test_without_the_file_nothing_waits(tmp_path: Path) -> None:
    with closing(Drain(tmp_path)) as drain, counted_as(Kind.TASK, tmp_path) as is_allowed:
        assert (is_allowed, drain.find_running()) == (True, "")
