"""Parts of the supervisor that do not need LiteFS. The whole supervisor: tests/cluster/run."""

import logging
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.ipc.unfinished_tasks import counted_as
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.supervisor.primary_change.history import PrimaryHistory
from litefs_django.supervisor.processes import on_primary, stderr_buffer
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.children import Backoff, ChildProcess, ProcessManager
from litefs_django.supervisor.processes.first_sync import format_elapsed
from litefs_django.supervisor.processes.mount_watch import MountReport, MountWatch
from litefs_django.supervisor.processes.on_primary import CommandRunner, OnPrimaryCommands
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.supervisor_config import LeaseCommand, SupervisorConfig
from litefs_django.system.errors import SupervisorError
from litefs_django.system.mutual_tls import Identity
from litefs_django.system.threads import run_in_thread
from tests.support.machine import wait_until

IGNORE_SIGTERM = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(60)"
)


def test_supervisor_imports_neither_django_nor_yaml() -> None:
    code = "import sys, litefs_django.supervisor.supervisor; print(sorted({m.split('.')[0] for m in sys.modules}))"
    # Coverage tools import many modules themselves.
    bare = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=bare).stdout
    assert "'litefs_django'" in modules
    assert not re.search("'(django|yaml|asyncio|multiprocessing)'", modules)


LEASE = LeaseCommand(command=("python", "-m", "lease"), listener=6, path=Path("/run/lease"), ttl=3.0)
IDENTITY = Identity(name="web1", key_and_certificate="a key and a certificate", authorities="one", tokens="a token")


def test_config_round_trip(tmp_path: Path) -> None:
    node = SupervisorConfig(
        mount_path=Path("/litefs"),
        data_path=Path("/var/lib/litefs"),
        run_path=tmp_path,
        databases=("db.sqlite3", "ünïcode"),
        name="web1",
        primary="web1",
        urls={"web1": "http://10.0.0.1:20202", "web2": "http://10.0.0.2:20202"},
        identity=IDENTITY,
        lease=LEASE,
        litefs=("/bin/litefs", "mount"),
        search_path="/bin:/usr/bin",
        application=("server", "", "$A 'b' \n"),
        on_primary=(("worker",), ("other", "-v")),
        migrate=("manage.py", "litefs_migrate"),
        directory_locks=(3, 4, 5),
        settings={'LITEFS["LEASE_TTL"]': "3.0"},
        stop_timeout=25.0,
        drain_time=0.0,
    )
    node.write(tmp_path / "node.json")
    assert SupervisorConfig.read(tmp_path / "node.json") == node
    assert (tmp_path / "node.json").stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == ["node.json"]


def test_elapsed_time_changes_less_often_after_5_seconds() -> None:
    formatted = [format_elapsed(tenths / 10) for tenths in range(350)]
    assert list(dict.fromkeys(formatted)) == [f"({second} s)" for second in (0, 1, 2, 3, 4, 5, 10, 20, 30)]


def test_status_while_no_primary_is_known() -> None:
    """As in every switchover."""
    unused: Any = None
    litefs: Any = SimpleNamespace(mount_report=MountReport(is_up=True))
    status = ApplicationProcess(unused, unused, litefs)._application_status()
    assert status == "application running, no primary is known yet"


def test_changes_of_the_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    history = PrimaryHistory("a")
    reports = [
        MountReport(),  # LiteFS is starting
        MountReport(is_up=True, has_primary=True, primary="b"),
        MountReport(is_up=True, primary="b"),
        MountReport(),
        MountReport(is_up=True, has_primary=True, primary="b"),
        MountReport(is_up=True, has_primary=True, is_primary=True),
    ]
    for report in reports:
        now += 1
        history.update(report)
    assert (history.changes, history.seconds_without) == (1, 3)


@pytest.fixture
def printed() -> Iterator[tuple[Output, Callable[[], str]]]:
    """An Output that writes to a pipe, and a function that returns its text so far."""
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    text = b""

    def read() -> str:
        nonlocal text
        while select.select([reader], [], [], 0)[0] and (data := os.read(reader, 65536)):
            text += data
        return text.decode()

    output = Output("web1", writer)
    yield output, read
    output.close(5)
    os.close(writer)
    os.close(reader)


Printed = tuple[Output, Callable[[], str]]


class TestOutput:
    def test_format(self, printed: Printed) -> None:
        output, read = printed
        source = output.open("litefs")
        parts = (
            b'level=WARN msg="one \\"1\\""\ntw',
            b"o\n",
            b"\n",
            b"ERROR: three\n",
            "ünïcode \xff".encode("latin-1"),
            b" no end",
        )
        for part in parts:
            os.write(source, part)
        os.close(source)
        wait_until(lambda: "no end" in read(), "all lines are written")
        times, lines = zip(*((line[:29], line[30:]) for line in read().splitlines()), strict=True)
        assert lines == (
            'WARNING web1 litefs | one "1"',
            "INFO web1 litefs | two",
            "INFO web1 litefs | ",
            "ERROR web1 litefs | three",
            "INFO web1 litefs | \\xfcn\\xefcode \\xff no end",
        )
        now = datetime.now().astimezone()
        assert all(timedelta() <= now - datetime.fromisoformat(time) < timedelta(minutes=1) for time in times)

    def test_journal(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """systemd connects stderr to a socket, and sets JOURNAL_STREAM to its device and inode."""
        reader, journal = socket.socketpair()
        status = os.fstat(journal.fileno())
        monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
        output = Output("web1", journal.fileno())
        logger = logging.getLogger("tests.journal")
        logger.addHandler(output.log_handler)
        try:
            raise ValueError("a bug")
        except ValueError:
            logger.exception("internal error")
        output.close(5)
        journal.close()
        with reader, reader.makefile() as file:
            lines = file.read().splitlines()
        assert lines[:2] == [
            "<3>web1 litefs_run | internal error",
            "<3>web1 litefs_run | Traceback (most recent call last):",
        ]
        assert lines[-1] == "<3>web1 litefs_run | ValueError: a bug"

    def test_events(self, printed: Printed) -> None:
        """Steps are left out, and a repeated warning does not displace the others."""
        output, read = printed
        logger = logging.getLogger("tests.events")
        logger.setLevel(logging.INFO)
        logger.addHandler(output.log_handler)
        logger.info("primary", extra=AS_EVENT)
        for number in range(60):
            logger.info("waiting (%d s)", number)
            logger.warning("exited")
        logger.error("internal error\n  File")
        logger.info("primary", extra=AS_EVENT)
        wait_until(lambda: read().count("INFO web1 litefs_run | primary") == 2, "all lines are written")
        assert [text for _, text in output.events] == ["primary", "exited", "internal error", "primary"]

    def test_log_never_blocks(self) -> None:
        reader, writer = os.pipe()
        output = Output("web1", writer)
        for _ in range(2000):
            output.log_handler.handle(logging.makeLogRecord({"msg": "y" * 1000, "levelname": "INFO"}))
        assert b" INFO web1 litefs_run | yyy" in os.read(reader, 100)
        os.close(reader)
        output.close(5)
        os.close(writer)

    def test_lines_are_read_while_stderr_blocks(self) -> None:
        reader, writer = os.pipe()
        output = Output("web1", writer)
        seen: list[bytes] = []
        command = [sys.executable, "-c", "for number in range(20000): print(number, 'x' * 50)"]
        with open(output.open("litefs", seen.append), "wb") as source:
            subprocess.run(command, stdout=source, check=True, timeout=30)
        wait_until(lambda: len(seen) == 20000, "all lines are read")
        with open(reader) as stderr:
            text = run_in_thread(stderr.read)
            output.close(30)
            os.close(writer)
            log = text.result(30)
        dropped = re.findall(r"WARNING web1 litefs_run \| stderr was blocked, dropped (\d+) log lines", log)
        assert dropped
        assert log.count("x\n") + sum(map(int, dropped)) == 20000

    def test_a_slow_stderr_loses_no_lines(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """The lines of one read take longer than a blocked stderr is waited for."""
        written = bytearray()

        def write_slowly(target: int, lines: bytes) -> None:
            time.sleep(0.02)
            written.extend(lines)

        monkeypatch.setattr(stderr_buffer, "_CAPACITY", 1)
        monkeypatch.setattr(stderr_buffer, "_write_all", write_slowly)
        lines = b"line\n" * 60000
        buffer = stderr_buffer.StderrBuffer(2, str.encode)
        buffer.write(lines)
        buffer.write(b"last\n")
        buffer.close(30)
        assert written == lines + b"last\n"


@pytest.fixture
def children(printed: Printed) -> Iterator[ProcessManager]:
    """A ProcessManager. It would also reap other children of the test process."""
    children = ProcessManager(printed[0])
    yield children
    for child in list(children._running.values()):
        child.send_signal(signal.SIGKILL)
        reap(children, child)


def reap(children: ProcessManager, child: ChildProcess) -> int:
    wait_until(lambda: children.reap() or not child.is_running, "it has exited")
    assert child.returncode is not None
    return child.returncode


def stop(children: ProcessManager, child: ChildProcess) -> bool:
    """Do one pass of the supervisor's loop while it stops a child. Return True once no process is left."""
    child.stop(grace=0.2)
    children.reap()
    return child.is_gone


def start(children: ProcessManager, code: str, **options: Any) -> ChildProcess:
    return children.start("app", [sys.executable, "-c", code], parent_death_signal=signal.SIGTERM, **options)


class TestChildren:
    def test_exit_codes_and_output(self, children: ProcessManager, printed: Printed) -> None:
        child = start(children, "import sys; print('out'); print('err', file=sys.stderr); sys.exit(3)")
        assert child.is_running
        assert reap(children, child) == 3
        assert child.exit_reason == "exit code 3"
        assert child.is_gone
        child.send_signal(signal.SIGKILL)
        wait_until(lambda: "app | out" in printed[1]() and "app | err" in printed[1](), "both lines")

    def test_long_line_is_split(self, children: ProcessManager, printed: Printed) -> None:
        child = start(children, "import sys; sys.stdout.write('x' * 300_000)")
        wait_until(lambda: printed[1]().count("x") == 300_000, "all output")
        assert reap(children, child) == 0
        lines = printed[1]().splitlines()
        assert len(lines) > 1
        assert {line[29:48] for line in lines} == {" INFO web1 app | xx"}

    def test_killed(self, children: ProcessManager) -> None:
        child = start(children, "import time; time.sleep(60)")
        child.send_signal(signal.SIGKILL)
        assert reap(children, child) == -signal.SIGKILL
        assert child.exit_reason == "SIGKILL"

    def test_killed_by_a_signal_without_a_name(self, children: ProcessManager) -> None:
        child = start(children, "import time; time.sleep(60)")
        child.send_signal(signal.SIGRTMIN + 1)
        reap(children, child)
        assert child.exit_reason == f"signal {signal.SIGRTMIN + 1}"

    def test_program_not_found(self, children: ProcessManager, printed: Printed, tmp_path: Path) -> None:
        with pytest.raises(FileNotFoundError):
            children.start("app", [str(tmp_path / "missing")], parent_death_signal=signal.SIGTERM)
        assert children.reap() == []

    def test_search_path_and_environment(self, children: ProcessManager, tmp_path: Path) -> None:
        program = tmp_path / "program"
        program.write_text(f"#!/bin/sh\ntest $PATH = {tmp_path} && test $ADDED = yes\n")
        program.chmod(0o755)
        os.environ["ADDED"] = "yes"
        try:
            path = {"PATH": str(tmp_path)}
            child = children.start("app", ["program"], parent_death_signal=signal.SIGTERM, environment=path)
        finally:
            del os.environ["ADDED"]
        assert reap(children, child) == 0

    def test_stop_with_sigterm(self, children: ProcessManager) -> None:
        child = start(children, "import time; time.sleep(60)")
        child.stop(grace=60)
        assert child.is_stopping
        assert reap(children, child) == -signal.SIGTERM
        assert child.is_gone

    def test_stop_kills_after_the_grace_period(self, children: ProcessManager, printed: Printed) -> None:
        child = start(children, IGNORE_SIGTERM)
        wait_until(lambda: "ready" in printed[1](), "it ignores SIGTERM")
        wait_until(lambda: stop(children, child), "it is killed")
        assert child.returncode == -signal.SIGKILL

    def test_stop_includes_descendants(self, children: ProcessManager, printed: Printed) -> None:
        child = start(children, f"import subprocess, sys; subprocess.Popen([sys.executable, '-c', {IGNORE_SIGTERM!r}])")
        assert reap(children, child) == 0
        wait_until(lambda: "ready" in printed[1](), "the grandchild runs")
        assert not child.is_gone
        wait_until(lambda: stop(children, child), "the grandchild is killed")

    def test_child_does_not_outlive_its_parent(self) -> None:
        code = """
import os, signal, time
from litefs_django.supervisor.processes.children import ProcessManager
from litefs_django.supervisor.processes.output import Output
child = ProcessManager(Output("web1")).start("app", ["sleep", "1000"], parent_death_signal=signal.SIGKILL)
print(child.pid, flush=True)
time.sleep(1000)
"""
        with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as parent:
            assert parent.stdout is not None
            pid = int(parent.stdout.readline())
            parent.kill()
        wait_until(lambda: not Path(f"/proc/{pid}").exists() or "State:\tZ" in status(pid), "it has exited")


def status(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return "State:\tZ"


def test_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    backoff = Backoff()
    assert backoff.may_start
    delays = []
    for _ in range(8):
        backoff.record_exit(start_time=now[0])
        ended = now[0]
        while not backoff.may_start:
            now[0] += 0.25
        delays.append(now[0] - ended)
    assert delays == [0, 0.25, 0.5, 1, 2, 4, 5, 5]
    now[0] += 60
    backoff.record_exit(start_time=now[0] - 60)
    assert backoff.may_start
    backoff.record_exit(start_time=now[0])
    assert not backoff.may_start


def test_primary_command_not_found(children: ProcessManager, logged: list[str]) -> None:
    command = CommandRunner("primary-1", ("/nonexistent/worker",), children, stop_timeout=5.0)
    command.update(None)
    assert logged == []
    for _ in range(10):
        command.update(lock=0)
    # Once immediately, then after a delay.
    assert 1 < len(logged) < 10
    assert logged[0].startswith("cannot start primary-1: ")


def test_role_from_before_a_switchover_starts_no_commands(
    children: ProcessManager, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulated: LiteFS has answered as the primary, but the supervisor reads the answer after the switchover."""
    asked, answers = threading.Event(), threading.Semaphore(0)

    def lag(mount: LiteFSMount) -> float:
        asked.set()
        answers.acquire()
        return 0.0

    monkeypatch.setattr(LiteFSMount, "lag", lag)
    monkeypatch.setattr(LiteFSMount, "is_primary", lambda mount, database: True)
    observer = MountWatch(tmp_path, ["db"], lambda: None).start()
    litefs: Any = SimpleNamespace(mount_report=None)
    config: Any = SimpleNamespace(on_primary=[("sleep", "60")], command_timeout=1, run_path=tmp_path, is_elected=False)
    commands = OnPrimaryCommands(config, children, litefs)

    def are_started() -> bool:
        litefs.mount_report = observer.report
        commands.update(may_run=True)
        return bool(commands.children)

    asked.wait()
    commands.pause()
    commands.resume()
    answers.release()
    wait_until(lambda: observer.report.is_primary, "the answer is read")
    assert not are_started()
    answers.release()
    wait_until(are_started, "this node is still the primary")
    answers.release()
    observer.stop(0.1)


def test_primary_waits_again_after_litefs_was_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another node may have been the primary in between. The clock and LiteFS's reports are fakes."""
    clock = Mock()
    runner = Mock(child=None)
    monkeypatch.setattr(on_primary, "time", clock)
    monkeypatch.setattr(on_primary, "CommandRunner", Mock(return_value=runner))
    monkeypatch.setattr(on_primary, "run_in_thread", lambda ask: ask())
    config = Mock(on_primary=[("worker",)], command_timeout=10, run_path=tmp_path, others=["web2"])
    config.is_elected = True
    monkeypatch.setattr(on_primary, "ask_node", Mock(side_effect=SupervisorError("No answer.")))
    litefs = Mock()
    commands = OnPrimaryCommands(config, Mock(), litefs)

    def may_run_at(now: float, *, is_up: bool = True) -> bool:
        clock.monotonic.return_value = now
        litefs.mount_report = MountReport(is_up=is_up, is_primary=is_up, time=now)
        commands.update(may_run=True)
        return runner.update.call_args.args[0] is not None

    assert not may_run_at(0)
    assert may_run_at(10)
    assert not may_run_at(11, is_up=False)
    assert not may_run_at(11)
    assert may_run_at(21)
    commands.update(may_run=False)


def test_a_reload_lets_a_task_finish(children: ProcessManager, tmp_path: Path) -> None:
    unfinished_requests.create_file(tmp_path)
    litefs: Any = SimpleNamespace(mount_report=MountReport(is_up=True, is_primary=True, time=time.monotonic() + 600))
    config: Any = SimpleNamespace(on_primary=[("sleep", "60")], command_timeout=1, run_path=tmp_path, is_elected=False)
    commands = OnPrimaryCommands(config, children, litefs)
    commands.update(may_run=True)
    (old,) = commands.children

    def may_start_task() -> bool:
        commands.update(may_run=True)
        with counted_as(Kind.TASK, tmp_path) as may_start:
            return may_start

    with counted_as(Kind.TASK, tmp_path):
        commands.restart()
        assert not may_start_task()
        assert not old.is_stopping
    assert not may_start_task()
    assert old.is_stopping
    wait_until(lambda: children.reap() or may_start_task(), "the command has ended")
    wait_until(may_start_task, "the command has restarted")
    assert commands.children not in ([], [old])


def test_refused_switchover_stops_no_commands(children: ProcessManager, tmp_path: Path) -> None:
    litefs: Any = SimpleNamespace(mount_report=MountReport(is_up=True, is_primary=True, time=time.monotonic()))
    config: Any = SimpleNamespace(on_primary=[("sleep", "60")], command_timeout=1, run_path=tmp_path, is_elected=False)
    commands = OnPrimaryCommands(config, children, litefs)
    commands.resume()
    commands.update(may_run=True)
    assert [child.is_stopping for child in commands.children] == [False]


@pytest.mark.parametrize(
    ("argv", "problems"),
    [
        (("false",), ["The --on-primary command primary-1 keeps exiting (exit code 1)."]),
        (("/nonexistent",), ["The --on-primary command primary-1 cannot start (No such file or directory)."]),
        (("true",), []),
        (("sleep", "60"), []),  # the supervisor stops it
    ],
)
def test_command_keeps_exiting(
    children: ProcessManager, monkeypatch: pytest.MonkeyPatch, argv: tuple[str, ...], problems: list[str]
) -> None:
    monkeypatch.setattr(Backoff, "MAX", 0.0)
    command = CommandRunner("primary-1", argv, children, stop_timeout=5.0)
    for _ in range(4):
        command.update(lock=0)
        if "sleep" in argv:
            command.restart()
        if command.child is not None:
            wait_until(lambda: command.child in children.reap(), "it has exited")
    assert [problem.message for problem in command.problems()] == problems
    command.update(None)
    assert not command.problems()


def test_children_cannot_inherit_files_of_the_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A child gets the descriptors of the main thread, and would hang in close() while LiteFS is stopped."""
    (lag := tmp_path / ".lag").write_text("5")
    read, found = os.read, []

    def read_and_look(descriptor: int, size: int) -> bytes:
        if os.path.realpath(f"/proc/thread-self/fd/{descriptor}") == str(lag):
            found.append(os.path.realpath(f"/proc/self/fd/{descriptor}") == str(lag))
        return read(descriptor, size)

    monkeypatch.setattr(os, "read", read_and_look)
    assert MountWatch(tmp_path, [], lambda: None).is_surely_replica()
    assert found == [False]
