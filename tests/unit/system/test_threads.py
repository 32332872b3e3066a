"""Every thread and task recovers from an error, or ends its process. On real nodes: faults/test_threads.py."""

import asyncio
import errno
import subprocess
import sys
from pathlib import Path

import pytest

from litefs_django.cluster.peers.control import ControlServer, ask
from litefs_django.system import threads
from litefs_django.system.errors import SupervisorError
from litefs_django.system.event_loop import BackgroundTasks, on_task_error
from litefs_django.system.threads import Loop, failing_loops
from tests.support.machine import wait_until


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), KeyError("a bug"), SystemExit(1)])
def test_a_loop_continues_and_is_reported_while_it_fails(
    error: BaseException, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(threads, "_FAILURE_TIMEOUT", 0.05)
    errors = [error]

    def step() -> None:
        for each in errors:
            raise each

    loop = Loop("test", step, 0.001).start()
    try:
        (sentence,) = wait_until(lambda: [it for it in failing_loops() if "thread test" in it], "it is reported")
        assert type(error).__name__ in sentence
        errors.clear()
        wait_until(lambda: not any("thread test" in it for it in failing_loops()), "it has recovered")
    finally:
        loop.stop()
        assert loop.join(60)
    assert caplog.messages == [f"thread test failed, retrying: {type(error).__name__}: {error}"]


def test_only_a_vital_task_ends_the_process(caplog: pytest.LogCaptureFixture) -> None:
    async def fail(text: str) -> None:
        raise ValueError(text)

    async def run() -> list[BaseException]:
        errors: list[BaseException] = []
        on_task_error(errors.append)
        tasks = BackgroundTasks()
        asyncio.get_running_loop().call_soon(int, "callback")
        await asyncio.wait([tasks.start(fail("vital")), tasks.start(fail("connection"), is_vital=False)])
        assert not tasks
        return errors

    callback, vital = asyncio.run(run())
    assert ("callback" in str(callback), str(vital)) == (True, "vital")
    assert "ValueError: connection" in caplog.text


def test_the_control_socket_survives_an_error_in_a_handler(tmp_path: Path) -> None:
    server = ControlServer(tmp_path, {"divide": lambda request, report: 1 / request["by"]})
    try:
        for _ in range(20):  # more than it answers at once
            with pytest.raises(SupervisorError, match="litefs_run failed with ZeroDivisionError"):
                ask(tmp_path, "divide", timeout=60, by=0)
        assert ask(tmp_path, "divide", timeout=60, by=2) == 0.5
    finally:
        server.close()


_BACKUP = """
import pathlib, sys, threading
from litefs_django.backup import process
from litefs_django.backup.process_config import BackupConfig
path = pathlib.Path(sys.argv[1])
process._Jobs._find_role = lambda self: process.Role.PRIMARY
process.Job._step = lambda self: 1 / 0 if self._name == "a" else threading.Event().wait()
paths = dict.fromkeys(["mount_path", "data_path", "run_path"], path)
config = BackupConfig(name="", url="", keep=1, databases=("b", "a"), litefs_url="", **paths)
process.run(config)
"""


def test_a_thread_of_the_directories_ends_its_process() -> None:
    code = "from litefs_django.directories import process; process._start(lambda: 1 / 0); process.time.sleep(60)"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "ZeroDivisionError" in ended.stderr


def test_a_thread_of_the_backup_ends_its_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _BACKUP, str(tmp_path)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False, start_new_session=True)
    assert ended.returncode == 1
    assert "ZeroDivisionError" in ended.stdout
