from contextlib import ExitStack, closing
from pathlib import Path

from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.ipc.unfinished_tasks import Drain, are_jobs_held_back, counted_as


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
        with counted_as(Kind.TASK, tmp_path):
            assert drain.find_running() == "a task"
            assert may_start(tmp_path) == {Kind.JOB, Kind.WRITE, Kind.PAGE}
        assert not are_jobs_held_back(tmp_path)
        assert drain.find_running() == ""
        assert are_jobs_held_back(tmp_path)
        assert may_start(tmp_path) == {Kind.WRITE, Kind.PAGE}
    assert len(may_start(tmp_path)) == 4


def test_the_queue_moves_while_only_a_job_is_waited_for(tmp_path: Path) -> None:
    def look() -> tuple[str, bool]:
        drain.find_running()
        return drain.find_running(), Kind.TASK in may_start(tmp_path)

    unfinished_requests.create_file(tmp_path)
    with ExitStack() as task, closing(Drain(tmp_path)) as drain:
        task.enter_context(counted_as(Kind.TASK, tmp_path))
        with counted_as(Kind.JOB, tmp_path):
            assert look() == ("a cron job", True)
        assert look() == ("a task", False)
        with counted_as(Kind.JOB, tmp_path):
            assert look() == ("a task", False)
            task.close()
            assert look() == ("a cron job", True)
        assert look() == ("", False)


def test_without_the_file_nothing_waits(tmp_path: Path) -> None:
    with closing(Drain(tmp_path)) as drain, counted_as(Kind.TASK, tmp_path) as is_allowed:
        assert (is_allowed, drain.find_running()) == (True, "")
