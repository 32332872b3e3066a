"""The requests that a replica answers itself: files and READS, also in an outage."""

import time
from pathlib import Path
from typing import Any

import pytest
from django.core import signing
from django.http import HttpRequest, HttpResponse
from django.urls import path

from litefs_django import node
from litefs_django.db import current_request
from litefs_django.forwarding import error_pages, flow, read_your_writes, routing
from litefs_django.litefs.positions import Position
from tests.unit.forwarding import nodes
from tests.unit.forwarding.nodes import TIMEOUT, Site, cannot_write, is_down
from tests.unit.forwarding.test_repeating import assert_page


def writes_on_primary(request: HttpRequest) -> HttpResponse:
    return HttpResponse() if node.is_primary() else cannot_write(request)


def echo_cookies(request: HttpRequest) -> HttpResponse:
    response = HttpResponse(repr(request.COOKIES), headers={"Cache-Control": "public, max-age=600"})
    response.set_cookie("csrftoken", "new")
    return response


def at_txid(monkeypatch: pytest.MonkeyPatch, txid: int) -> None:
    monkeypatch.setattr(node, "position", lambda alias: Position.parse(f"{txid:016x}/8000000000000000"))


@pytest.mark.parametrize(
    ("method", "url", "ran_on"), [("GET", "/", "web2"), ("GET", "/blog/a", "web1"), ("POST", "/blog/a", "web2")]
)
def test_only_pages_in_reads_run_here(site: Site, method: str, url: str, ran_on: str) -> None:
    site.configure(READS=["/blog/*"])
    assert (site.fetch(method, url).status_code, site.ran_on) == (200, [ran_on])


def test_only_a_view_in_reads_and_its_stream_skip_the_wait_for_the_standby(site: Site) -> None:
    site.configure(READS=["/blog/*"])
    site.view = lambda request: HttpResponse(repr(current_request.may_read_unconfirmed()))
    assert [site.fetch("GET", url).getvalue() for url in ("/", "/blog/a")] == [b"False", b"True"]
    assert current_request.may_read_unconfirmed(), "in the stream"
    current_request._forget_last_request()
    assert not current_request.may_read_unconfirmed(), "in the middleware of the thread's next request"


def test_a_view_in_reads_that_writes_starts_again_and_is_logged_once(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A middleware writes for each path that a crawler tries."""
    monkeypatch.setattr(flow, "_logged_views", set())
    caplog.set_level("INFO", "litefs_django.forwarding")
    site.configure(READS=["*"])
    site.view = writes_on_primary
    assert [site.fetch("GET", url).status_code for url in ("/first", "/second")] == [200, 200]
    assert site.ran_on == ["web1", "web2"] * 2
    (message,) = caplog.messages
    assert message.startswith("/first has tried to write")


@pytest.mark.parametrize(("txid", "ran_on"), [(7, "web1"), (8, "web2")])
def test_reads_need_the_visitors_last_write(
    site: Site, monkeypatch: pytest.MonkeyPatch, txid: int, ran_on: str
) -> None:
    at_txid(monkeypatch, 7)
    site.configure(READS=["*"], READ_YOUR_WRITES_TIMEOUT=0.01)
    site.fetch(
        "GET", "/", b"", **{read_your_writes.HEADER: signing.dumps({"default": txid}, salt=read_your_writes._SALT)}
    )
    assert site.ran_on == [ran_on]


@pytest.mark.parametrize(
    ("applied_after", "is_stalled", "ran_on"), [(0.001, False, "web1"), (1, False, "web2"), (0, True, "web2")]
)
def test_reads_need_all_that_was_received(
    site: Site, monkeypatch: pytest.MonkeyPatch, applied_after: float, is_stalled: bool, ran_on: str
) -> None:
    site.configure(READS=["*"])
    since = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: since + 0.001 + site.slept)
    monkeypatch.setattr(node, "waiting_since", lambda: since if site.slept < applied_after else None)
    monkeypatch.setattr(node, "is_stalled", lambda: is_stalled)
    site.fetch("GET")
    assert site.ran_on == [ran_on]
    assert site.slept < (0.26 if applied_after == 1 else 0.01)


@pytest.mark.parametrize("reads", [[], ["/blog/*"]])
def test_only_sites_with_reads_set_the_position(site: Site, monkeypatch: pytest.MonkeyPatch, reads: list[str]) -> None:
    def commits(request: HttpRequest) -> HttpResponse:
        state = current_request.get()
        assert state is not None
        state.record_commit("default")
        return HttpResponse()

    at_txid(monkeypatch, 7)
    site.configure(READS=reads)
    site.script = [("web1", is_down)]
    site.view = commits
    response = site.fetch("POST")
    assert bool(response.cookies) == response.has_header(read_your_writes.HEADER) == bool(reads)


@pytest.fixture
def _files(site: Site, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.STATIC_URL = "/static/"
    settings.STATIC_ROOT = tmp_path
    (tmp_path / "a.css").touch()
    monkeypatch.setattr(
        nodes, "urlpatterns", [path("media/<name>", routing.serves_uploads(lambda request: HttpResponse()))]
    )


@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize("url", ["/static/a.css", "/media/a.png"])
def test_a_file_is_served_without_cookies(site: Site, url: str) -> None:
    site.view = echo_cookies
    response: Any = site.fetch("GET", url, Cookie="sessionid=a")
    assert (site.ran_on, response.content, response.cookies) == (["web1"], b"{}", {})


@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize("status", [302, 403, 404])
def test_the_primary_decides_about_any_other_file(site: Site, status: int) -> None:
    site.view = lambda request: HttpResponse(status=200 if request.COOKIES else status)
    assert (site.fetch("GET", "/media/a.png", Cookie="sessionid=a").status_code, site.ran_on) == (200, ["web1", "web2"])


@pytest.mark.usefixtures("_files")
def test_a_stalled_replica_serves_no_upload(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "is_stalled", lambda: True)
    site.fetch("GET", "/media/a.png")
    site.fetch("GET", "/static/a.css")
    assert site.ran_on == ["web2", "web1"]


@pytest.mark.usefixtures("_files")
@pytest.mark.parametrize("seconds", [0.1, TIMEOUT], ids=["failover", "outage"])
def test_a_node_without_a_primary_serves_only_static_files(
    site: Site, monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    """A link may have been revoked, and an upload deleted. Each such request waits before its 503."""
    site.script = [(None, is_down)]
    monkeypatch.setattr(node, "seconds_without_primary", lambda: seconds)
    assert (site.fetch("GET", "/static/a.css").status_code, site.ran_on, site.slept) == (200, ["web1"], 0)
    for url in ("/", "/media/a.png"):
        began = time.monotonic()
        assert_page(site.fetch("GET", url), error_pages.NO_PRIMARY)
        assert time.monotonic() - began >= TIMEOUT
    assert site.ran_on == ["web1"]


def test_a_page_in_an_outage_gets_the_next_primary(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node, "seconds_without_primary", lambda: TIMEOUT)
    monkeypatch.setattr(node, "primary", lambda: site.find_primary() if site.slept else None)
    assert (site.fetch("GET").status_code, site.ran_on) == (200, ["web2"])


@pytest.fixture
def _outage(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.configure(READS=["*"], WRITES=["/pay/"])
    site.script = [(None, is_down)]
    monkeypatch.setattr(node, "seconds_without_primary", lambda: TIMEOUT)


@pytest.mark.usefixtures("_outage")
def test_an_outage_shows_what_anybody_may_see(site: Site) -> None:
    site.view = echo_cookies
    response: Any = site.fetch("GET", Cookie="remember=a")
    assert (response.content, response.cookies, site.slept) == (b"{}", {}, 0)
    assert "no-store" in response["Cache-Control"]
    assert "public" not in response["Cache-Control"]


@pytest.mark.usefixtures("_outage")
def test_an_outage_runs_no_view_for_a_login_or_a_write(site: Site) -> None:
    began = time.monotonic()
    assert_page(site.fetch("GET", Cookie="sessionid=a"), error_pages.NO_PRIMARY)
    assert_page(site.fetch("GET", Authorization="Token a"), error_pages.NO_PRIMARY)
    assert_page(site.fetch("POST"), error_pages.NOT_AVAILABLE)
    assert_page(site.fetch("GET", "/pay/"), error_pages.NOT_AVAILABLE)
    assert time.monotonic() - began >= 4 * TIMEOUT
    assert not site.ran_on


@pytest.mark.usefixtures("_outage")
def test_a_page_that_writes_in_an_outage(site: Site) -> None:
    site.view = cannot_write
    assert_page(site.fetch("GET"), error_pages.READ_ONLY)
    assert site.ran_on == ["web1"]
