import ssl
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from itertools import groupby
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.deploy import layout
from litefs_django.deploy.records import probes
from litefs_django.deploy.records.plan import Verdict
from litefs_django.deploy.this_site import here
from tests.support.local_server import LocalServer

_, DOWN, UNSURE, PASSING, STEADY = Verdict
IDENTITY = issue_for_https("web1", ("secret",), "a.test")
UP, CLOSED = "127.0.0.1", "127.0.0.2"


def changes(serves: Callable[[int], bool], seconds: int) -> list[tuple[int, Verdict]]:
    history = probes.History(0)

    def verdict(now: int) -> Verdict:
        history.record(now, has_passed=serves(now))
        return history.judge(now)

    return [(next(times), found) for found, times in groupby(range(seconds), verdict)]


def test_leaves_and_returns() -> None:
    expected = [(0, PASSING), (30, STEADY), (100, UNSURE), (114, DOWN), (200, PASSING), (230, STEADY)]
    assert changes(lambda now: not 100 <= now < 200, 300) == expected


def test_short_failures_remove_nothing() -> None:
    assert DOWN not in dict(changes(lambda now: now % 14 == 0, 300)).values()


@pytest.mark.parametrize("up", [35, 70, 300, 1000])
def test_a_machine_that_comes_and_goes(up: int) -> None:
    verdicts = [verdict for _, verdict in changes(lambda now: now % (up + 20) < up, 6 * 3600)]
    assert 2 <= verdicts.count(STEADY) <= 8


class Site(BaseHTTPRequestHandler):
    status = 200

    def do_GET(self) -> None:
        is_right = self.path == "/litefs/serving?lag=10s" and self.headers["Host"] != "a.test"
        self.send_response(self.status if is_right else 301)
        self.end_headers()


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """UP has a certificate for a.test, from an authority that this machine does not trust."""
    (tmp_path / "key.pem").write_text(IDENTITY.key_and_certificate)
    context, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), LocalServer(Site)
    context.load_cert_chain(tmp_path / "key.pem")
    server._server.socket = context.wrap_socket(server._server.socket, server_side=True)
    vars(server._server)["handle_error"] = Mock()  # a check of the certificate sends no request
    monkeypatch.setattr(layout, "PUBLIC_PORT", server._server.server_port)
    monkeypatch.setattr(here, "PUBLIC_SUMMARY", tmp_path / "Caddyfile")
    monkeypatch.setattr(probes, "time", Mock(monotonic=Mock(return_value=0)))
    probes._public_context.cache_clear()
    with server:
        yield probes.time.monotonic
    probes._public_context.cache_clear()


def view_after(prober: probes.Prober, clock: Mock, seconds: int) -> dict[str, dict[str, Verdict]]:
    for _ in range(seconds // 5):
        clock.return_value += 5
        for address in prober.addresses:
            prober.visit(address)
        view = prober.judge()
    return view


@pytest.mark.parametrize(("tls", "is_trusted", "passes"), [("issuer acme", 1, 1), ("issuer acme", 0, 0), ("own", 0, 1)])
def test_certificates(
    clock: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls: str, is_trusted: bool, passes: bool
) -> None:
    here.PUBLIC_SUMMARY.write_text(tls)
    (tmp_path / "root.pem").write_text(IDENTITY.authorities if is_trusted else "")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "root.pem"))
    view = view_after(probes.Prober(["without.test", "a.test"], [UP, CLOSED]), clock, 20)
    assert view == ({"a.test": {UP: PASSING, CLOSED: DOWN}} if passes else {})


def test_no_machine_is_blamed_while_all_fail(clock: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    here.PUBLIC_SUMMARY.write_text("own")
    prober = probes.Prober(["a.test"], [UP, CLOSED])
    with monkeypatch.context() as patch:
        patch.setattr(Site, "status", 503)
        assert view_after(prober, clock, 30) == {}
    assert view_after(prober, clock, 10) == {"a.test": {UP: PASSING, CLOSED: UNSURE}}
    assert view_after(prober, clock, 5) == {"a.test": {UP: PASSING, CLOSED: DOWN}}
