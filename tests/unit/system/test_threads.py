"""Every thread and task recovers from an error, or ends its process. On real nodes: faults/test_threads.py."""

from __future__ import annotations

import asyncio
import errno
import re
import subprocess
import sys
from pathlib import Path

import pytest

import litefs_django
from litefs_django.cluster.peers.control import ControlServer, ask
from litefs_django.system import threads
from litefs_django.system.errors import SupervisorError
from litefs_django.system.event_loop import BackgroundTasks, on_task_error
from litefs_django.system.threads import Loop, failing_loops
from tests.support.machine import ROOT, wait_until

# The modules that start a thread or a task without `Loop`, `run_in_thread` or `BackgroundTasks`, and the test for it.
STARTERS = {
    "backup/process.py": "test_a_thread_of_the_backup_ends_its_process",
    "system/file_lock.py": "test_the_helper_thread_dies",
    "cluster/peers/control.py": "test_the_control_socket_survives_an_error_in_a_handler",
    "cluster/raft/links/connections.py": "test_each_thread_recovers_and_each_task_ends_its_process",  # a TaskGroup
    "cluster/replication/relay.py": "test_only_a_vital_task_ends_the_process",  # a TaskGroup for each connection
    "cluster/replication/tunnel.py": "test_a_request_without_a_response_may_have_been_processed",  # per connection
    "cluster/standby/receipts.py": "test_an_error_in_the_thread_reaches_the_event_loop",
    "system/event_loop.py": "test_only_a_vital_task_ends_the_process",
    "system/threads.py": "test_a_loop_continues_and_is_reported_while_it_fails",
    "checks/threads.py": "test_a_thread_that_the_server_starts",  # for one import
    "db/backends/sqlite3/reading/read_lock.py": "test_the_thread_dies",
    "db/backends/sqlite3/writing/group_queue.py": "test_the_thread_fails",
    "db/dying_threads.py": "test_a_dead_thread_is_a_problem_until_its_process_ends",  # for one error
    "deploy/on_machine/waiting_room.py": "test_an_error_ends_only_its_visit",
    "directories/process.py": "test_a_thread_of_the_directories_ends_its_process",
    "forwarding/wire/slow_responses.py": "test_slow_view",  # for one health check
    "monitoring/signal_sender.py": "test_the_thread_survives_an_error",
    "server/asgi.py": "test_streams_and_files",  # for one response, which gets its error
    "server/thread_pool.py": "test_silent_connections_need_no_thread",  # only starts another thread
    "server/websocket_tunnel.py": "test_close_codes",  # for one connection
}


def test_each_thread_and_task_has_a_test() -> None:
    package = Path(litefs_django.__file__).parent
    starts = re.compile(r"threading\.(Thread|Timer)\(|create_task\(|ensure_future\(")
    assert {str(it.relative_to(package)) for it in package.rglob("*.py") if starts.search(it.read_text())} == {
        *STARTERS
    }
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    assert [name for name in STARTERS.values() if f"def {name}(" not in tests] == []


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
config = BackupConfig(name="", url="", keep=1, databases=("b", "a"), litefs_url="", others={}, **paths)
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
