"""The server after a change of its node's role. It is a process with the name and the signal handlers of a server."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from litefs_django.ipc import skipped_writes
from litefs_django.supervisor.processes.application import ApplicationProcess


@contextmanager
def running(name: str, *, has_handler: bool = True) -> Iterator[Mock]:
    trap = "trap : HUP" if has_handler else ":"
    with started(["sh", "-c", f"{trap}; echo; read line", name]) as server:
        yield server


@contextmanager
def started(command: list[str]) -> Iterator[Mock]:
    """The command prints a line once it has its handlers, and ends with its input."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        server = Mock(pid=process.pid)
        server.name = "app"
        yield server


def count_signals(server: Mock, primaries: list[str | None], *, is_stopping: bool = False) -> list[int]:
    """Let web1 see these primaries in turn. Return the number of signals after each."""
    config, litefs = Mock(), Mock()
    config.name = "web1"
    application = ApplicationProcess(config, Mock(), litefs)
    application.child = server
    counts = []
    for primary in primaries:
        litefs.mount_report = Mock(is_primary=primary == "web1", primary=primary)
        application.replace_workers_of_former_primary(is_stopping=is_stopping)
        counts.append(server.send_signal.call_count)
    return counts


def test_once_after_each_time_as_the_primary() -> None:
    with running("gunicorn") as server:
        primaries = ["web2", "web1", None, "web1", "web2", "web3", "web1", None, "web3"]
        assert count_signals(server, primaries) == [0, 0, 0, 0, 1, 1, 1, 1, 2]
    assert server.send_signal.call_args == call(signal.SIGHUP)


@pytest.mark.parametrize(
    ("name", "has_handler", "count"),
    [
        ("/venv/bin/gunicorn", True, 1),
        ("gunicorn: master [site]", True, 1),
        ("litefs_django.deploy.on_machine.server", True, 1),
        ("gunicorn", False, 0),
        ("uvicorn", True, 0),  # a wrapper would pass the signal on to a server without workers
    ],
)
def test_only_a_server_that_survives_the_signal_gets_it(name: str, has_handler: bool, count: int) -> None:
    with running(name, has_handler=has_handler) as server:
        assert count_signals(server, ["web1", "web2"]) == [0, count]


@pytest.mark.parametrize(
    ("name", "has_handler", "count"),
    [("uvicorn", True, 1), ("hypercorn", True, 1), ("granian", True, 1), ("uvicorn", False, 0), ("daphne", True, 0)],
)
def test_other_servers_get_it_if_they_have_workers(name: str, has_handler: bool, count: int) -> None:
    handler = "print" if has_handler else "signal.SIG_DFL"
    code = f"import signal, sys; signal.signal(signal.SIGHUP, {handler}); print(flush=True); sys.stdin.read()"
    with started([sys.executable, "-IS", "-c", code, f"/venv/bin/{name}"]) as server:
        assert count_signals(server, ["web1", "web2"]) == [0, count]


@pytest.mark.parametrize(("caught", "count"), [("HUP QUIT", 1), ("HUP", 0)])
def test_uwsgi_gets_it_if_it_has_a_master(tmp_path: Path, caught: str, count: int) -> None:
    program = shutil.copy("/bin/sh", tmp_path / "uwsgi")
    # A shell cannot catch a signal that it has inherited as ignored, as under nohup.
    with started(["env", "--default-signal", str(program), "-c", f"trap : {caught}; echo; read line"]) as server:
        assert count_signals(server, ["web1", "web2"]) == [0, count]


def test_not_on_a_node_that_stops() -> None:
    with running("gunicorn") as server:
        assert count_signals(server, ["web1", "web2"], is_stopping=True) == [0, 0]


def test_skipped_writes_are_repeated_once_on_the_primary(tmp_path: Path) -> None:
    children, litefs = Mock(), Mock()
    application = ApplicationProcess(Mock(run_path=tmp_path, reload=("reload",)), children, litefs)
    application.child = Mock()
    application.child.name = "app"

    def count_loads(*, is_primary: bool = True, is_loading: bool = False, is_stopping: bool = False) -> int:
        litefs.mount_report.is_primary = is_primary
        children.start.return_value.is_running = is_loading
        application.repeat_skipped_writes(is_stopping=is_stopping)
        return int(children.start.call_count)

    assert count_loads() == 0
    skipped_writes.note(tmp_path)
    assert [count_loads(is_primary=False), count_loads(is_stopping=True), count_loads(), count_loads()] == [0, 0, 1, 1]
    skipped_writes.note(tmp_path)  # the node has lost its role during the load
    assert [count_loads(is_loading=True), count_loads()] == [1, 2]
