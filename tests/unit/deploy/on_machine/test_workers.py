import json
import os
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.on_machine import workers
from litefs_django.deploy.this_site import here
from litefs_django.ipc import unfinished_requests, unfinished_tasks
from litefs_django.ipc.unfinished_requests import Kind


@pytest.mark.parametrize(
    ("codes", "pause", "fails"),
    [([127, 127], 0, True), ([1, -9], 20, True), ([0] * 5, 1, True), ([1, 0, 0], 9, False), ([1, 1], 601, False)],
)
def test_exits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, codes: list[int], pause: float, fails: bool) -> None:
    monkeypatch.setattr(here, "EXITING_WORKERS", tmp_path / here.EXITING_WORKERS.name)
    monkeypatch.setattr(worker_check, "_is_started_worker", lambda *arguments: True)
    (tmp_path / "release.json").write_text(json.dumps({"workers": [["work"]]}))
    clock = Mock()
    for module in (workers, worker_check):
        monkeypatch.setattr(module, "time", clock)
    exits = workers.Exits(tmp_path)
    for number, code in enumerate(codes):
        clock.monotonic.return_value = 1000 + number * pause
        exits.record("work", code)
    exits.record("other", 1)
    clock.monotonic.return_value += 119
    assert worker_check.find_faults(tmp_path, tmp_path) == (
        [f'The worker "work" keeps exiting (code {code}).'] if fails else []
    )
    clock.monotonic.return_value += 1
    assert worker_check.find_faults(tmp_path, tmp_path) == []


def test_root_follows_no_link_of_the_site(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("{}")
    (tmp_path / "exiting").symlink_to("other")
    assert worker_check.read_exiting_workers(tmp_path / "other", tmp_path) == []
    (fault,) = worker_check.read_exiting_workers(tmp_path / "exiting", tmp_path)
    assert "unreadable" in fault


def test_the_parent_of_the_workers_is_recognized() -> None:
    start = Path(layout.__file__).with_name("templates").joinpath("start").read_text()
    arguments = worker_check._RUNNER.decode().replace("\0", " ").strip()
    assert f'--on-primary "python {arguments}"' in start


def test_a_worker_that_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_check, "_RUNNER", b"no process has these arguments")
    monkeypatch.setattr(worker_check, "_TIMEOUT", 0)
    (tmp_path / "release.json").write_text(json.dumps({"workers": [["work"]]}))
    assert worker_check.find_faults(tmp_path, tmp_path) == ["Only 0 of 1 workers are running."]


def test_the_workers_of_another_site_do_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_check, "_RUNNER", Path("/proc/self/cmdline").read_bytes().partition(b"\0")[2])
    monkeypatch.setattr(worker_check, "read_process", lambda directory: worker_check.Process(os.getpid(), 99, False))
    users = (os.getuid(), os.getuid() + 1)
    found = [worker_check._is_started_worker(Path("/proc/self"), tmp_path / "releases/a", user) for user in users]
    assert found == [True, False]


def test_a_deploy_lets_a_task_finish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first deploy is canceled while the task runs, and the second one sees it end."""
    assert unfinished_tasks.TIMEOUT == worker_check._TASK_TIMEOUT
    for name in ("FINISHING_TASKS", "EXITING_WORKERS", "SERVER_STATUS", "ENVIRONMENT"):
        monkeypatch.setattr(here, name, tmp_path / name)
    monkeypatch.setattr(here, "LITEFS_RUN", tmp_path)
    unfinished_requests.create_file(tmp_path)
    (tmp_path / "release.json").write_text(json.dumps({"workers": []}))
    stop_all = Mock()
    monkeypatch.setattr(workers, "_stop_all", stop_all)
    monkeypatch.setattr(workers, "served_release", Mock(side_effect=[None, tmp_path, tmp_path, None, None]))

    def end_task(seconds: float) -> None:
        assert here.FINISHING_TASKS.exists()
        assert not stop_all.called
        task.close()

    monkeypatch.setattr(workers, "time", Mock(sleep=end_task, monotonic=lambda: 0))
    changes = Mock()
    with ExitStack() as task:
        task.enter_context(unfinished_tasks.counted_as(Kind.TASK, tmp_path))
        workers.run_workers(tmp_path, threading.Event(), changes)
    assert (changes.wait.call_count, stop_all.call_count) == (1, 1)
    assert not here.FINISHING_TASKS.exists()


def test_the_check_waits_for_the_tasks_of_the_last_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / here.FINISHING_TASKS.name).touch()
    (tmp_path / "release.json").write_text(json.dumps({"workers": [["work"]]}))
    clock = Mock()
    clock.monotonic.side_effect = lambda: 100 * clock.sleep.call_count
    monkeypatch.setattr(worker_check, "time", clock)
    monkeypatch.setattr(worker_check, "_is_started_worker", lambda *arguments: False)
    assert worker_check.find_faults(tmp_path, tmp_path) == ["Only 0 of 1 workers are running."]
    assert clock.monotonic() == 700
