"""The server after a change of its node's role. Most tests use a process with its name and its signal handlers."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock, call

import psutil
import pytest

from litefs_django.cluster.peers.applications import PROCESS_HEADER, health_check
from litefs_django.supervisor.processes.worker_replacement import WorkerReplacement
from tests.support.machine import free_ports, wait_until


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
    config, litefs = Mock(applications={}), Mock()
    config.name = "web1"
    replacement = WorkerReplacement(config, litefs, Mock(application=server))
    counts = []
    for primary in primaries:
        litefs.mount_report = Mock(is_primary=primary == "web1", primary=primary)
        replacement.update(is_stopping=is_stopping)
        wait_until(lambda: not replacement._is_running, "the replacement has ended")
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


# Once the file "slow" exists, a new worker waits for the file "loaded".
SITE = f"""
import os, time
while os.path.exists("slow") and not os.path.exists("loaded"):
    time.sleep(0.01)
def application(environ, start_response):
    start_response("200 OK", [("{PROCESS_HEADER}", str(os.getpid()))])
    return []
"""


class Gunicorn:
    """A real gunicorn with two workers, on a node that has just lost the primary role."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        (directory / "slow_site.py").write_text(SITE)
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        options = ["--workers=2", "--threads=2", "--no-control-socket", f"--bind=127.0.0.1:{port}"]
        command = [sys.executable, "-m", "gunicorn", "slow_site", *options]
        process = stack.enter_context(subprocess.Popen(command, cwd=directory, start_new_session=True))
        stack.callback(os.killpg, process.pid, signal.SIGKILL)
        self.master = psutil.Process(process.pid)
        answering: set[int | None] = set()
        wait_until(lambda: answering.add(self.ask()) or len(answering - {None}) == 2, "both workers answer")
        self.old = self.workers()
        (directory / "slow").touch()

        config = Mock(applications={"web1": self.url}, https_identity=None)
        config.name = "web1"
        self.litefs = Mock()
        self.server = Mock(pid=process.pid, send_signal=Mock(side_effect=process.send_signal))
        self.replacement = WorkerReplacement(config, self.litefs, Mock(application=self.server))
        for primary in ("web1", "web2"):
            self.litefs.mount_report = Mock(is_primary=primary == "web1", primary=primary)
            self.replacement.update(is_stopping=False)
        wait_until(lambda: len(self.workers()) == 3, "a new worker is loading")

    def ask(self) -> int | None:
        with suppress(OSError), health_check(self.url, "liveness", 30) as response:
            return int(response.headers[PROCESS_HEADER])
        return None

    def workers(self) -> set[int]:
        return {child.pid for child in self.master.children()}

    def finish(self) -> None:
        (self.directory / "loaded").touch()
        wait_until(lambda: not self.replacement.is_pending, "the replacement has ended", timeout=60)
        wait_until(lambda: len(self.workers()) == 2 and not self.workers() & self.old, "two new workers run")


@pytest.fixture
def gunicorn(tmp_path: Path) -> Iterator[Gunicorn]:
    with ExitStack() as stack:
        yield Gunicorn(tmp_path, stack)


def test_old_workers_answer_until_the_new_ones_have_loaded(gunicorn: Gunicorn) -> None:
    for _ in range(20):
        assert gunicorn.ask() in gunicorn.old
        time.sleep(0.02)
    assert gunicorn.replacement.is_pending
    gunicorn.finish()
    assert not gunicorn.server.send_signal.called


@pytest.mark.slow
def test_all_old_workers_end_if_the_node_may_become_the_primary(gunicorn: Gunicorn) -> None:
    gunicorn.litefs.mount_report = Mock(is_primary=False, primary=None)
    wait_until(lambda: not gunicorn.workers() & gunicorn.old, "the old workers have ended")
    gunicorn.finish()


@pytest.mark.slow
def test_a_reload_in_between_changes_no_number_of_workers(gunicorn: Gunicorn) -> None:
    gunicorn.master.send_signal(signal.SIGHUP)
    wait_until(lambda: not gunicorn.workers() & gunicorn.old, "the old workers have ended")
    gunicorn.finish()
    assert gunicorn.server.send_signal.call_args == call(signal.SIGHUP)
