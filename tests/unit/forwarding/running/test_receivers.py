"""The site's receivers of request_started and request_finished. With a cluster: test_request_cycle.py."""

from functools import partial
from typing import Any

import pytest
from django.dispatch import Signal
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.db.current_request import RequestState
from litefs_django.forwarding.running import receivers
from tests.unit.forwarding.nodes import TIMEOUT, Site, answers, cannot_write, is_down


class Server:
    """Has its own signals, and the site's receivers that record each of them."""

    def __init__(self, site: Site) -> None:
        self.started = Signal()
        self.finished = Signal()
        self.events: list[str] = []
        self._site = site
        self.started.connect(partial(self.record, "started"), weak=False)
        self.finished.connect(partial(self.record, "finished"), weak=False)

    def record(self, event: str, **arguments: Any) -> None:
        self.events.append(event)

    def serve(self, url: str = "/") -> int:
        request = RequestFactory().get(url)
        self.started.send(None, environ=request.environ)
        response = self._site.handle(request)
        self.finished.send(None)
        return response.status_code


@pytest.fixture
def server(site: Site, monkeypatch: pytest.MonkeyPatch) -> Server:
    server = Server(site)
    monkeypatch.setattr(receivers, "request_started", server.started)
    monkeypatch.setattr(receivers, "request_finished", server.finished)
    receivers.track()
    return server


def write(**arguments: Any) -> None:
    cannot_write(HttpRequest())


def test_they_run_only_where_the_view_runs(site: Site, server: Server) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        server.record(f"view on {site_conf.get_settings().cluster.this_name}")
        return HttpResponse()

    async def arecord(**arguments: Any) -> None:
        server.record("async")

    site.view = view
    server.started.connect(arecord)
    server.serve()
    assert server.events == ["view on web2"]
    site.script = [("web1", answers)]
    server.serve()
    assert server.events[1:] == ["started", "async", "view on web1", "finished"]


def test_they_skip_health_checks(server: Server) -> None:
    server.serve("/litefs/liveness")
    assert server.events == []


def test_djangos_own_receivers_always_run(server: Server) -> None:
    def close_connections(**arguments: Any) -> None:
        server.record("Django")

    close_connections.__module__ = "django.db"
    server.started.connect(close_connections)
    server.finished.connect(close_connections)
    server.serve()
    assert server.events == ["Django", "Django"]


def test_signals_without_the_middleware_are_not_affected(server: Server) -> None:
    """They come after a forwarded request, and from a test client in a view."""
    server.serve()
    server.started.send(None)
    server.finished.send(None)
    with RequestState(HttpRequest()).as_current():
        server.started.send(None, environ={"PATH_INFO": "/"})
    assert server.events == ["started", "finished", "started"]


def test_a_write_at_the_start_sends_a_view_in_reads_to_the_primary(site: Site, server: Server) -> None:
    site.configure(READS=["*"])
    server.started.connect(write)
    assert (server.serve(), site.ran_on, server.events) == (200, ["web2"], ["started"])


def test_a_write_at_the_start_is_skipped_in_an_outage(
    site: Site, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node, "seconds_without_primary", lambda: TIMEOUT)
    site.configure(READS=["*"])
    site.script = [(None, is_down)]
    server.started.connect(write)
    assert (server.serve(), site.ran_on, server.events) == (200, ["web1"], ["started", "finished"])


def test_a_write_at_the_end_is_logged_on_a_replica(
    site: Site, server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    site.configure(READS=["*"])
    server.finished.connect(write)
    server.finished.connect(partial(server.record, "later"), weak=False)
    assert (server.serve(), server.events) == (200, ["started", "finished", "later"])
    assert caplog.messages == ['write cannot write in request_finished on a replica. Shorten LITEFS["READS"].']
