"""What a deployed machine reports, through a real control socket. tests/system/deploy adds systemd and Caddy."""

import json
import os
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from litefs_django.cluster.peers.control import ControlServer
from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.on_machine import scheduled, server, workers
from litefs_django.deploy.on_machine.orders import ServerState
from litefs_django.deploy.on_machine.reporter import Reporter
from litefs_django.deploy.this_site import here
from litefs_django.supervisor.reports import Reports
from tests.support.local_server import LocalServer
from tests.support.requirements import require_program


@pytest.fixture
def reports(tmp_path: Path) -> Iterator[Reports]:
    reports = Reports()
    with closing(ControlServer(tmp_path, {"report": reports.receive})):
        yield reports


@pytest.fixture
def reporter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Reporter:
    for name, value in vars(here).items():
        if isinstance(value, Path):
            monkeypatch.setattr(here, name, tmp_path / name)
    for name in ("UNITS", "RUNNING_UNITS"):
        monkeypatch.setattr(layout, name, tmp_path / name)
    here.CURRENT.mkdir()
    manifest = {"domain": "a.test", "other_domains": ["b.test"], "schedule": {"unit": "clearsessions"}}
    (here.CURRENT / "release.json").write_text(json.dumps(manifest))
    config = Mock(run_path=tmp_path)
    config.name = "web1"
    return Reporter(config, Mock(newest=5))


def ids(reports: Reports) -> list[str]:
    return [problem.id for problem in reports.problems()]


def test_a_report_is_repeated_until_it_arrives(reporter: Reporter, request: pytest.FixtureRequest) -> None:
    reporter.report_server()
    reports = request.getfixturevalue("reports")
    reporter.report_server()
    reporter.report_jobs()
    assert reports.is_server_held


@pytest.mark.parametrize(
    ("fields", "file", "command"),
    [
        ({}, "", "litefs_deploy"),
        (
            {"action": "restore", "values": ["2026-12-24 17:59"], "new": 1},
            "",
            "litefs_deploy restore '2026-12-24 17:59'",
        ),
        ({"is_done": True}, "NEXT_SECRET", "litefs_deploy change-cluster-secret"),
        ({"is_done": True}, "", ""),
        ({"generation": 4}, "", ""),
        ({}, "LOCK_TOKEN", ""),
    ],
)
def test_unfinished(reporter: Reporter, reports: Reports, fields: dict[str, object], file: str, command: str) -> None:
    here.INTENT.write_text(json.dumps({"generation": 5, "target": "a"} | fields))
    (getattr(here, file) if file else here.INTENT).touch()
    reporter.report_server()
    found = [(problem.id, problem.hint.partition("manage.py ")[2]) for problem in reports.problems()]
    assert found == ([("unfinished", command)] if command else [])


def test_only_a_planned_start_is_a_hold(reporter: Reporter, reports: Reports, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mocks stand in for the processes: the migrations fail once, and then the server dies once."""
    here.GENERATION.write_text("1")
    runner, seen = server.ServerRunner(Mock(newest=1), reporter, Mock(), Mock(), Mock(), Mock()), []

    def migrate() -> bool:
        reporter.report_server()
        seen.append((reports.is_server_held, ids(reports)))
        runner._is_stopping = len(seen) == 3
        return len(seen) == 2

    monkeypatch.setattr(server, "_RETRY_DELAY", 0.05)
    monkeypatch.setattr(runner, "_migrate", migrate)
    monkeypatch.setattr(runner, "_replace_server", lambda: True)
    runner.run()
    assert seen == [(True, []), (False, ["release-failed"]), (False, [])]


@pytest.mark.parametrize(
    ("unit", "record", "elsewhere", "failure"),
    [
        ("unit", "1 exit-code 2\n", 59, "exit-code 2"),
        ("unit", "1 oom-kill KILL\n", 59, "oom-kill KILL"),
        ("unit", "1 exit-code 2\n", 61, ""),
        ("unit", "1 success 0\n", 59, ""),
        ("unit", "", 59, ""),
        ("unit", "2 of a later version\n", 59, ""),
        ("removed", "1 exit-code 2\n", 59, ""),
    ],
)
def test_scheduled(reporter: Reporter, reports: Reports, unit: str, record: str, elsewhere: int, failure: str) -> None:
    here.SCHEDULED.mkdir()
    (here.SCHEDULED / unit).write_text(record)
    os.utime(here.SCHEDULED / unit, (60, 60))
    scheduled.forget_runs_before({unit: elsewhere})
    reporter.report_jobs()
    message = f'The scheduled command "clearsessions" failed on 1970-01-01 00:01 UTC ({failure}).'
    assert [problem.message for problem in reports.problems()] == ([message] if failure else [])


@pytest.mark.parametrize(
    ("when", "minutes", "is_reported"),
    [("hourly", 61, True), ("minutely", 5, False), ("2099-01-01", 9000, False), ("2001-01-01", 9000, False)],
)
def test_a_run_that_hangs(reporter: Reporter, reports: Reports, when: str, minutes: int, is_reported: bool) -> None:
    require_program("systemd-analyze")
    layout.UNITS.mkdir()
    (layout.UNITS / "unit.timer").write_text(f"[Timer]\nOnCalendar={when}\n")
    (running := layout.RUNNING_UNITS / "unit").mkdir(parents=True)
    os.utime(running, (0, time.time() - 60 * minutes))
    reporter.report_jobs()
    expected = [True] if is_reported else []
    assert ["its later runs are skipped" in problem.message for problem in reports.problems()] == expected
    running.rmdir()
    reporter.report_jobs()
    assert ids(reports) == []


def test_exiting_worker(reporter: Reporter, reports: Reports, monkeypatch: pytest.MonkeyPatch) -> None:
    exits, clock = workers.Exits(here.CURRENT), Mock()
    for module in (workers, worker_check):
        monkeypatch.setattr(module, "time", clock)
    for now, command, fails in ((0, "a", 0), (1, "b", 0), (700, "a", 0), (702, "a", 1), (800, "b", 1), (830, "c", 0)):
        clock.monotonic.return_value = now
        exits.record(command, 1)
        reporter.report_jobs()
        assert ids(reports) == (["worker-exits"] if fails else [])
        assert not worker_check.read_exiting_workers(here.EXITING_WORKERS, Path("next"))


@pytest.mark.parametrize("damage", [os.mkfifo, lambda path: path.symlink_to(path), lambda path: path.write_text("[]")])
def test_an_unreadable_record_of_exits_is_a_fault(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    damage(tmp_path / "record")
    (fault,) = worker_check.read_exiting_workers(tmp_path / "record", Path("release"))
    assert "is unreadable" in fault


def serve_tls(context: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch) -> LocalServer:
    caddy = LocalServer(BaseHTTPRequestHandler)
    caddy._server.socket = context.wrap_socket(caddy._server.socket, server_side=True)
    monkeypatch.setattr(here, "PROXY_PORT", caddy._server.server_port)
    monkeypatch.setattr(layout, "PUBLIC_PORT", caddy._server.server_port)
    return caddy


@pytest.mark.parametrize(
    ("days", "left", "fails"),
    [(90, 29, 0), (90, 13, 1), (90, -1, 1), (6, 1.9, 0), (6, 0.9, 1), (0.5, 0.1, 0), (999, 20, 0)],
)
def test_certificates(
    reporter: Reporter, reports: Reports, monkeypatch: pytest.MonkeyPatch, days: float, left: float, fails: int
) -> None:
    key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=test")
    end = datetime.now(UTC) + timedelta(left)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1)
    certificate = builder.not_valid_before(end - timedelta(days)).not_valid_after(end).sign(key, None)
    context, path = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), here.CURRENT / "pem"
    path.write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate.public_bytes(Encoding.PEM)
    )
    context.load_cert_chain(path)
    with serve_tls(context, monkeypatch):
        reporter.report_caddy()
    assert ids(reports) == (["certificate-expires"] * 2 if fails else [])


def test_missing_certificate(reporter: Reporter, reports: Reports, monkeypatch: pytest.MonkeyPatch) -> None:
    here.PUBLIC_SUMMARY.write_text("https://a.test {")
    with serve_tls(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), monkeypatch):
        reporter.report_caddy()
    assert [problem.message for problem in reports.problems()] == ["Caddy has no certificate for a.test."]


def test_stopped_caddy(reporter: Reporter, reports: Reports, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(here, "PROXY_PORT", closed.getsockname()[1])
        reporter.report_caddy()
    assert ids(reports) == ["caddy-down"]


@pytest.mark.parametrize(
    ("states", "seconds", "is_paused"),
    [
        ("held starting", 50, True),
        ("held starting", 70, False),
        ("held starting serving", 0, False),
        ("held starting failed starting", 0, False),
        ("waiting starting", 0, False),
    ],
)
def test_balancers_keep_a_machine_whose_requests_wait(
    reporter: Reporter, monkeypatch: pytest.MonkeyPatch, states: str, seconds: int, is_paused: bool
) -> None:
    clock = Mock(return_value=1)
    monkeypatch.setattr("litefs_django.deploy.on_machine.reporter.time", Mock(monotonic=clock))
    for state in states.split():
        reporter.set_server(cast(ServerState, state), here.CURRENT, is_held=True)
        reporter.report_server()
    clock.return_value += seconds
    reporter.report_server()
    assert here.PAUSED.exists() == is_paused


def test_a_long_pause_lasts_as_long_as_its_deploy(reporter: Reporter, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(return_value=1)
    monkeypatch.setattr("litefs_django.deploy.on_machine.reporter.time", Mock(monotonic=clock))
    here.LOCK_TOKEN.touch()
    reporter.set_server("held", here.CURRENT, is_held=True)
    assert here.PAUSED.exists()
    clock.return_value += 600
    reporter.report_server()
    assert here.PAUSED.exists()
    here.LOCK_TOKEN.unlink()
    reporter.report_server()
    assert not here.PAUSED.exists()


@pytest.mark.parametrize(("marker", "has_server", "starts"), [("2", True, 0), ("1", True, 1), ("2", False, 1)])
def test_a_migrated_replica_skips_litefs_migrate(
    marker: str, has_server: bool, starts: int, reporter: Reporter, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.GENERATION.write_text("2")
    here.MIGRATED.write_text(marker)
    runner = server.ServerRunner(Mock(newest=1), reporter, Mock(), Mock(), Mock(), Mock())
    popen = Mock(return_value=Mock(returncode=0))
    monkeypatch.setattr("subprocess.Popen", popen)
    monkeypatch.setattr(runner, "has_server", lambda: has_server)
    assert runner._migrate()
    assert popen.call_count == starts
