"""When a server fails, and when that is no reason for a handover."""

import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.ipc import overload, unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.supervisor.reports import Reports
from litefs_django.supervisor.watches import activity, servers
from litefs_django.system.file_lock import FileLock, migration_lock_path, writer_lock_path
from tests.support.local_server import LocalServer
from tests.support.machine import wait_until


class Server(LocalServer):
    """A server with its probe, and a fake clock."""

    def __init__(self, run_path: Path) -> None:
        self.status, self.content_type, self.now = 502, "text/html", 1000.0
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(server.status)
                self.send_header("Content-Type", server.content_type)
                self.end_headers()

        super().__init__(Handler)
        unfinished_requests.create_file(run_path)
        writer_lock_path(run_path, "db").touch()
        config = Mock(applications={"a": self.url}, run_path=run_path, databases=["db"])
        config.name = "a"
        self.app = Mock(application=Mock(pid=os.getpgid(0), start_time=0.0), signalled_at=-math.inf)
        self.reports = Reports()
        self.probe = servers.OwnServerProbe(config, Mock(), self.app, self.reports)
        self.probe._loop = Mock()

    def seconds_until_handover(self) -> int | None:
        for seconds in range(0, 64, 2):
            self.probe.check()
            if self.probe.fault and not self.probe.is_excused:
                return seconds
            self.now += 2
        return None


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    with Server(tmp_path) as server:
        monkeypatch.setattr(servers, "time", Mock(monotonic=lambda: server.now))
        # The tests' own session may have a process that another test has stopped.
        monkeypatch.setattr(activity, "has_stopped_process", lambda session: False)
        yield server


@pytest.mark.parametrize("status", [500, 502, 503])
def test_errors_are_no_answer(server: Server, status: int) -> None:
    server.status = status
    assert server.seconds_until_handover() == 8
    assert server.probe.fault == f"has not answered for 8 s (status {status})"
    server.status, server.content_type = 503, "application/json"
    server.probe.confirm_fault(60)
    assert not server.probe.fault
    assert not server.probe.is_ready(60)
    assert server.probe.clock == pytest.approx(time.time() - server.now, abs=60)


@pytest.mark.parametrize(("first_status", "seconds"), [(502, 30), (200, 8)])
def test_new_server_has_time_until_its_first_answer(server: Server, first_status: int, seconds: int) -> None:
    server.app.application.start_time, server.status = server.now, first_status
    server.probe.check()
    server.status = 502
    assert server.seconds_until_handover() == seconds


def test_server_has_not_started(server: Server) -> None:
    server.app.application = None
    assert server.seconds_until_handover() is None


def test_reload(server: Server) -> None:
    server.app.signalled_at = server.now
    assert server.seconds_until_handover() == 60


def test_deploy_holds_requests_and_migrates(server: Server, tmp_path: Path) -> None:
    server.reports.is_server_held = True
    assert server.seconds_until_handover() is None
    server.reports.is_server_held = False
    with closing(FileLock(migration_lock_path(tmp_path, "db"))) as lock:
        assert lock.acquire(0)
        assert server.seconds_until_handover() is None
    assert server.seconds_until_handover() == 28


@pytest.mark.parametrize("kind", [Kind.PAGE, Kind.WRITE, Kind.PARTLY_SAVED])
def test_a_running_view_has_more_time_than_gunicorn_gives_it(server: Server, tmp_path: Path, kind: Kind) -> None:
    with closing(unfinished_requests.RunningRequest(tmp_path)) as request:
        request.count_as(kind)
        assert server.seconds_until_handover() == 60


@pytest.mark.parametrize(("timeout", "seconds"), [(None, 30), (10, 30), (50, 50)])
def test_a_silent_server_has_as_much_time_as_gunicorn_gives_it(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, timeout: int | None, seconds: int
) -> None:
    if timeout:
        (tmp_path / overload.DIRECTORY).mkdir()
        overload.record_worker_timeout(tmp_path, timeout)
        for path in (tmp_path / overload.DIRECTORY).iterdir():
            os.utime(path, (0, 0))
        overload.read(tmp_path)  # removes old reports
    monkeypatch.setattr(server.probe._client._checks, "ask", Mock(side_effect=TimeoutError))
    assert server.seconds_until_handover() == seconds


def test_another_process_writes(server: Server, tmp_path: Path) -> None:
    with closing(FileLock(writer_lock_path(tmp_path, "db"))) as lock:
        assert lock.acquire(0)
        assert server.seconds_until_handover() == 8
        server.app.application.pid = -1
        assert server.seconds_until_handover() is None


@pytest.mark.parametrize(
    ("pauses", "status", "expected"),
    [((8, 0), 200, True), ((1, 9), 200, False), ((60, 0), 200, False), ((8, 13), 200, False), ((8, 0), 502, False)],
)
def test_complaints_of_other_nodes(server: Server, pauses: tuple[int, ...], status: int, expected: bool) -> None:
    server.status = status
    for pause in pauses:
        server.probe.check()
        server.probe.add_complaint()
        server.now += pause
    assert server.probe.may_be_unreachable is expected


def test_server_with_other_settings(server: Server, logged: list[str]) -> None:
    """uWSGI's configuration can replace DJANGO_SETTINGS_MODULE. The site then writes to a plain file on each node."""
    server.status = 404
    assert server.seconds_until_handover() is None
    assert [line.partition(".")[0] for line in logged] == ["The server does not use LiteFSMiddleware"]


@pytest.mark.parametrize(("error", "seconds"), [(TimeoutError, None), (ConnectionRefusedError, 30)])
def test_a_server_that_completes_requests_is_only_busy(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[OSError], seconds: int | None
) -> None:
    (tmp_path / overload.DIRECTORY).mkdir()
    overload.record_progress(tmp_path)
    monkeypatch.setattr(server.probe._client._checks, "ask", Mock(side_effect=error))
    server.app.application.start_time = server.now
    assert server.seconds_until_handover() == seconds
    os.utime(tmp_path / overload.DIRECTORY / "progress", (0, 0))
    assert server.seconds_until_handover() is not None


@pytest.mark.parametrize("is_stopped", [True, False])
def test_only_a_stopped_server_fails_early(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stopped: bool
) -> None:
    monkeypatch.setattr(activity, "has_stopped_process", lambda session: is_stopped)
    has_failed = []

    def wait(futures: list[Future[servers.HealthCheckResult]], timeout: float) -> None:
        """The answer comes after 5 s."""
        has_failed.append(bool(server.probe.fault) and not server.probe.is_excused)
        server.now += timeout
        if server.now >= 1005:
            futures[0].result()

    def ask(check: str, timeout: float) -> servers.HealthCheckResult:
        wait_until(lambda: server.now >= 1005, "the server answers")
        return servers.HealthCheckResult(status=200)

    monkeypatch.setattr(servers, "wait", wait)
    monkeypatch.setattr(server.probe._client, "ask", ask)
    with closing(unfinished_requests.RunningRequest(tmp_path)) as request:
        request.count_as(Kind.WRITE)
        server.probe.check()
    assert has_failed[:2] == [False, is_stopped]
    assert not server.probe.fault


def test_a_stopped_worker_counts() -> None:
    with subprocess.Popen(["sh", "-c", "sh -c 'kill -STOP $$' & wait"], start_new_session=True) as master:
        try:
            wait_until(lambda: activity.has_stopped_process(master.pid), "its child has stopped")
        finally:
            os.killpg(master.pid, signal.SIGKILL)
