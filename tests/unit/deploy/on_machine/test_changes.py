"""The processes of a deployed machine sleep until something changes. A missed event makes a test time out."""

import errno
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.on_machine import changes as module
from litefs_django.deploy.on_machine.changes import Changes
from litefs_django.system import system_calls
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.threads import run_in_thread
from tests.support.machine import wait_until

WORKERS = """
from pathlib import Path
from litefs_django.deploy.this_site import here
from litefs_django.deploy.on_machine import changes, workers
for name in ("CURRENT", "SERVER_STATUS", "HOLD_WORKERS", "WORKERS_LOCK", "EXITING_WORKERS"):
    setattr(here, name, Path(name).absolute())
changes._LONGEST_SLEEP = changes._POLL_INTERVAL = 3600
workers._RESTART_DELAY = 0.01
workers.to_journal = lambda label: []
workers.time.sleep = lambda seconds: None  # a loop that polls would never sleep
workers.main()
"""


@pytest.fixture
def changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Changes]:
    monkeypatch.setattr(module, "_LONGEST_SLEEP", 3600)
    changes = Changes(tmp_path / "later/file")
    yield changes
    for descriptor in filter(None, (changes._reader, changes._writer, changes._inotify)):
        os.close(descriptor)


def test_each_change_ends_one_wait(changes: Changes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_POLL_INTERVAL", 3600)
    file = tmp_path / "later/file"
    steps: list[Callable[[], object]]
    steps = [file.parent.mkdir, file.touch, lambda: file.write_text("a"), file.unlink, file.parent.rmdir, changes.wake]
    for step in steps * 2:
        assert not changes._poll.poll(0)
        step()
        run_in_thread(changes.wait).result(30)


def test_it_polls_without_inotify(changes: Changes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulated: the limit is a setting of the whole machine."""
    monkeypatch.setattr(system_calls, "watch_directory", Mock(side_effect=OSError(errno.ENOSPC, "")))
    changes.wait(0)
    run_in_thread(changes.wait).result(30)


def test_workers_follow_files_exits_and_signals(tmp_path: Path) -> None:
    release = tmp_path / "releases/a"
    release.mkdir(parents=True)
    (release / "run").symlink_to("/bin/sh")
    (release / "release.json").write_text(json.dumps({"workers": [["-c", "echo $$; exec cat"]]}))
    command = [sys.executable, "-c", WORKERS]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def read_line() -> bytes:
            assert process.stdout is not None
            return run_in_thread(process.stdout.readline).result(60)

        try:
            write_atomically(tmp_path / "SERVER_STATUS", "serving a 1")
            os.kill(int(read_line()), 9)
            assert read_line().endswith(b"exited with -9\n")
            worker = Path(f"/proc/{int(read_line())}")
            (tmp_path / "HOLD_WORKERS").touch()
            wait_until(lambda: not worker.exists(), "the worker has ended")
            wait_until(lambda: ") S " in Path(f"/proc/{process.pid}/stat").read_text(), "the process sleeps")
            (tmp_path / "HOLD_WORKERS").unlink()
            assert int(read_line())
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()
