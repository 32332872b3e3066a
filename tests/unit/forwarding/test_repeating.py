"""A view starts at most once, and a page in READS at most twice. With real nodes: tests/cluster/forwarding."""

import shutil
import socket
from contextlib import closing
from itertools import product
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory

from litefs_django import node
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.error_handling import (
    DiskFull,
    StandbyMissing,
    UnconfirmedRead,
    raise_for_request,
)
from litefs_django.decorators import never_repeat, runs_on_primary
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.forwarding import attempt, error_pages, receiving, sending
from litefs_django.forwarding.blocking_steps import ReadBody
from litefs_django.forwarding.error_pages import ErrorPage
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.wire.transport import PrimaryResponse
from litefs_django.ipc import overload, unfinished_requests
from litefs_django.ipc.node_file import NodeFileWriter
from litefs_django.ipc.unfinished_requests import Gate, Kind
from tests.unit.forwarding.nodes import (
    TIMEOUT,
    Answer,
    Site,
    View,
    answers,
    cannot_write,
    closes_unread,
    dies,
    dies_behind_proxy,
    hangs,
    is_down,
    loses_role,
    proxy_sends,
    refuses,
)

is_overloaded = proxy_sends(503, (overload.HEADER, "1"))
BEFORE_VIEW = [is_down, refuses]
IN_VIEW = [loses_role, dies, dies_behind_proxy]


def assert_page(response: Any, page: ErrorPage) -> None:
    assert (response.status_code, response.has_header("Retry-After")) == (page.status, page.can_retry)
    assert page.message.replace("'", "&#x27;") in response.getvalue().decode()


@pytest.mark.parametrize("last", ["web1", "web2"], ids=["this node takes over", "another node takes over"])
@pytest.mark.parametrize(
    ("method", "path", "limit"), [("POST", "/", 1), ("GET", "/pay/", 1), ("GET", "/", 1), ("GET", "/reads/", 2)]
)
def test_starts_of_a_view(
    site: Site, monkeypatch: pytest.MonkeyPatch, method: str, path: str, limit: int, last: str
) -> None:
    """Two primaries fail, each in any way. The visitor gets a 200 unless the view has used up its starts."""
    site.configure(WRITES=["/pay/"])
    site.forward_reads(monkeypatch)
    for failures in product([*BEFORE_VIEW, *IN_VIEW], repeat=2):
        site.script = [("web2", failures[0]), ("web3", failures[1]), (last, answers)]
        site.ran_on.clear()
        attempt._answers.clear()
        response = site.fetch(method, path)
        lost = [failure for failure in failures if failure in IN_VIEW][:limit]
        assert len(site.ran_on) == min(len(lost) + 1, limit), failures
        if len(lost) < limit:
            assert (response.status_code, site.ran_on[-1]) == (200, last), failures
        elif set(lost) == {loses_role}:
            assert_page(response, error_pages.INTERRUPTED)
        else:
            assert_page(response, error_pages.UNKNOWN)


@pytest.mark.parametrize(
    ("target", "ran_on", "status"),
    [("POST /", ["web1"], 500), ("GET /", ["web1"], 500), ("GET /reads/", ["web1", "web2"], 200)],
)
def test_this_node_loses_its_role_in_the_view(site: Site, target: str, ran_on: list[str], status: int) -> None:
    def view(request: HttpRequest) -> HttpResponse:
        site.advance()
        return cannot_write(request) if site.ran_on == ["web1"] else HttpResponse()

    site.script = [("web1", answers), ("web2", answers)]
    site.configure(READS=["/reads/"])
    site.view = view
    assert (site.fetch(*target.split()).status_code, site.ran_on) == (status, ran_on)


@pytest.mark.parametrize(
    ("target", "has_successor", "status"),
    [("GET /reads/", True, 200), ("GET /reads/", False, 504), ("GET /", True, 504), ("POST /", True, 504)],
)
def test_after_a_timeout_only_a_page_in_reads_goes_to_a_successor(
    site: Site, monkeypatch: pytest.MonkeyPatch, target: str, has_successor: bool, status: int
) -> None:
    """On a node that is still the primary, the view may still be running."""
    monkeypatch.setattr(node, "has_successor", lambda name: has_successor)
    site.script = [("web2", hangs), ("web3" if has_successor else "web2", answers)]
    site.forward_reads(monkeypatch)
    assert site.fetch(*target.split()).status_code == status
    assert len(site.ran_on) == (2 if status == 200 else 1)


def test_a_page_returns_to_a_silent_node_after_its_health_check(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "has_answered", lambda url, identity, since: site.slept > 1)
    site.script = [("web2", dies), ("web2", answers)]
    site.forward_reads(monkeypatch)
    assert (site.fetch("GET", "/reads/").status_code, len(site.sent)) == (200, 2)
    assert site.slept > 1


def test_only_a_page_for_a_node_that_has_just_answered_withholds_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attempt, "JUST_ANSWERED", 100)
    for method in ("GET", "GET", "POST", "GET"):
        site.fetch(method)
    site.pause()
    site.fetch("GET")
    site.script = [("web3", answers)]
    site.fetch("GET")
    assert [each.withholds_body for each in site.sent] == [True, False, True, False, True, True]


def reboots(site: Site, outgoing: Any) -> PrimaryResponse:
    site.deliver(outgoing)
    shutil.rmtree(site.run_path / "forwarded")
    return closes_unread(site, outgoing)


@pytest.mark.parametrize(
    ("script", "status", "ran_on"),
    [
        ([closes_unread, answers], 200, ["web2"]),
        ([proxy_sends(502), answers], 200, ["web2"]),
        ([closes_unread, closes_unread, answers], 200, ["web2"]),
        ([closes_unread, refuses], 200, ["web3"]),
        ([closes_unread] * 4, 504, []),
        ([closes_unread, dies, answers], 504, ["web2"]),
        ([dies, answers], 504, ["web2"]),
        ([dies_behind_proxy, answers], 504, ["web2"]),
        ([dies, refuses], 504, ["web2"]),
        ([dies, is_down], 504, ["web2"]),
        ([dies, is_overloaded], 504, ["web2"]),
        ([hangs], 504, ["web2"]),
        ([reboots, answers], 504, ["web2"]),
        ([reboots, refuses], 504, ["web2"]),
    ],
)
@pytest.mark.parametrize("seconds", [100, 0], ids=["direct", "withheld"])
def test_the_primary_decides_if_a_page_has_begun(
    site: Site, monkeypatch: pytest.MonkeyPatch, seconds: float, script: list[Answer], status: int, ran_on: list[str]
) -> None:
    """The page's connection breaks after it was sent. web3 would take it."""
    monkeypatch.setattr(attempt, "JUST_ANSWERED", seconds)
    site.fetch("GET")
    site.ran_on.clear()
    site.script = [*(("web2", answer) for answer in script), ("web3", answers)]
    site.view = lambda request: HttpResponse(repr([name for name in request.META if "litefs" in name]))
    response: Any = site.fetch("GET")
    assert (response.status_code, response.has_header("Retry-After"), site.ran_on) == (status, False, ran_on)
    assert status == 504 or response.getvalue() == b"[]"


@pytest.mark.parametrize(("is_early", "status"), [(True, 200), (False, 504)])
def test_a_write_goes_on_only_if_the_proxy_has_not_got_its_body(site: Site, is_early: bool, status: int) -> None:
    site.script = [("web2", proxy_sends(502, is_early=is_early)), ("web3", answers)]
    assert site.fetch("POST").status_code == status
    assert site.ran_on == (["web3"] if is_early else [])


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("answer", [answers, proxy_sends(413, is_early=True), is_overloaded])
def test_the_first_answer_reaches_the_visitor(site: Site, method: str, answer: Answer) -> None:
    site.script = [("web2", answer)]
    site.view = lambda request: HttpResponse(status=502)
    assert isinstance(site.fetch(method), PrimaryResponse)
    assert len(site.sent) == 1


@pytest.mark.parametrize("answer", [is_down, refuses])
def test_no_page_invites_a_retry_after_a_silence(site: Site, monkeypatch: pytest.MonkeyPatch, answer: Answer) -> None:
    site.forward_reads(monkeypatch)
    site.configure(FORWARDING_TIMEOUT=0.1)
    site.script = [("web2", dies), ("web3", answer)]
    assert_page(site.fetch("GET", "/reads/", Cookie="sessionid=a"), error_pages.UNKNOWN)


@pytest.mark.parametrize(
    ("method", "path", "body", "sent", "length"),
    [
        ("POST", "/", b"text", b"text", "4"),
        ("POST", "/", b"", b" ", "0"),
        ("GET", "/pay/", b"", b" ", None),
        ("GET", "/", b"", b" ", None),
    ],
)
def test_each_request_has_a_body_to_withhold(
    site: Site, method: str, path: str, body: bytes, sent: bytes, length: str | None
) -> None:
    """The view does not see the padding, also if the request was sent to another node first."""

    def record(site: Site, outgoing: Any) -> PrimaryResponse:
        assert (b"".join(outgoing.body.chunks()), outgoing.withholds_body) == (sent, True)
        return site.deliver(outgoing)

    site.configure(WRITES=["/pay/"])
    site.script = [("web2", is_down), ("web3", record)]
    site.view = lambda request: HttpResponse(repr([request.body, request.META.get("CONTENT_LENGTH")]))
    response: Any = site.fetch(method, path, body)
    assert response.getvalue().decode() == repr([body, length])


def test_nothing_is_withheld_from_uwsgi(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "IS_UWSGI", True)
    assert site.fetch("POST").status_code == 200
    assert [(each.withholds_body, each.body.length) for each in site.sent] == [(False, 0)]


def test_the_primary_probes_a_sender_whose_body_is_missing(site: Site) -> None:
    site.script = [("web2", proxy_sends(200))]
    site.fetch("POST", body=b"x")
    request = RequestFactory().post("/", b"x", "text/plain", headers=dict(site.sent[0].headers))
    with site.on("web2"), socket.socket() as connection, closing(handle(request, holds_thread=True)) as steps:
        request.META["gunicorn.socket"] = connection
        assert isinstance(next(steps), ReadBody)
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_each_connection_gets_its_options_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    set_options = Mock()
    monkeypatch.setattr(receiving, "set_tcp_options", set_options)
    site.script = [("web2", proxy_sends(200))]
    site.fetch("POST", body=b"x")
    with site.on("web2"), socket.socket() as first, socket.socket() as second:
        for connection in (first, first, second):
            request = RequestFactory().post("/", b"x", "text/plain", headers=dict(site.sent[0].headers))
            request.META["gunicorn.socket"] = connection
            with closing(handle(request, holds_thread=True)) as steps:
                next(steps)
    assert [call.args for call in set_options.call_args_list] == [(first,), (second,)]


charge = Mock(return_value=None)


@never_repeat
def charge_once() -> Any:
    return charge()


@runs_on_primary
def charge_on_primary() -> Any:
    return charge()


@pytest.mark.parametrize("function", [charge_once, charge_on_primary])
@pytest.mark.parametrize("failure", ["none", "silence", "lost role"])
def test_a_page_calls_a_function_that_must_not_be_repeated(site: Site, function: Any, failure: str) -> None:
    """READS lets it begin on the replica."""

    def view(request: HttpRequest) -> HttpResponse:
        function()
        return cannot_write(request) if failure == "lost role" else HttpResponse()

    charge.reset_mock()
    site.configure(READS=["*"])
    site.script = [("web2", dies if failure == "silence" else answers), ("web3", answers)]
    site.view = view
    assert site.fetch("GET").status_code == {"none": 200, "silence": 504, "lost role": 500}[failure]
    assert (charge.call_count, site.ran_on[:2]) == (1, ["web1", "web2"])


@pytest.mark.parametrize("primary", ["web1", "web2"])
@pytest.mark.parametrize(
    ("obstacle", "page"), [(DiskFull, error_pages.DISK_FULL), (StandbyMissing, error_pages.NOT_AVAILABLE)]
)
def test_a_known_obstacle_keeps_a_write_from_starting(
    site: Site, monkeypatch: pytest.MonkeyPatch, primary: str, obstacle: type[Exception], page: ErrorPage
) -> None:
    monkeypatch.setattr(node, "write_obstacle", lambda: obstacle("No write.") if site.slept < 0.3 else None)
    site.configure(FORWARDING_TIMEOUT=0.2)
    site.script = [(primary, answers)]
    assert_page(site.fetch("POST"), page)
    assert not site.ran_on
    assert site.fetch("GET").status_code == 200
    site.configure(FORWARDING_TIMEOUT=TIMEOUT)
    assert (site.fetch("POST").status_code, site.ran_on) == (200, [primary, primary])


@pytest.mark.parametrize("primary", ["web1", "web2"])
def test_a_commit_without_a_standby_keeps_pages_from_starting(
    site: Site, monkeypatch: pytest.MonkeyPatch, primary: str
) -> None:
    site.forward_reads(monkeypatch)
    site.script = [(primary, answers)]
    monkeypatch.setattr(node, "lacks_standby", lambda: True)
    monkeypatch.setattr(node, "has_unconfirmed_commit", lambda: True)
    assert_page(site.fetch("GET"), error_pages.NO_PRIMARY)
    assert not site.ran_on
    slept = site.slept
    assert (site.fetch("GET", "/reads/").status_code, site.slept) == (200, slept)
    monkeypatch.setattr(node, "has_unconfirmed_commit", lambda: site.slept == slept)
    assert (site.fetch("GET").status_code, site.ran_on) == (200, [primary, primary])


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_no_view_starts_while_the_supervisor_restarts_litefs(site: Site, method: str) -> None:
    """LiteFS reports that it is the primary before the supervisor lets connections use it."""
    site.configure(FORWARDING_TIMEOUT=0.1)
    with closing(NodeFileWriter(site.run_path)) as node_file:
        assert (site.fetch(method, Cookie="sessionid=a").status_code, site.ran_on) == (503, [])
        node_file.mark_mount_up()
        assert site.fetch(method).status_code == 200


@pytest.mark.parametrize("primary", ["web1", "web2"])
def test_a_planned_change_holds_views_back(site: Site, primary: str) -> None:
    unfinished_requests.create_file(site.run_path)
    site.configure(FORWARDING_TIMEOUT=0.1)
    site.script = [(primary, answers)]
    with closing(Gate(site.run_path)) as gate:
        gate.hold_back(Kind.WRITE)
        assert_page(site.fetch("POST"), error_pages.NOT_AVAILABLE)
        assert not gate.has_running(Kind.WRITE)
        assert site.fetch("GET").status_code == 200
        gate.hold_back(Kind.PAGE)
        assert_page(site.fetch("GET", Cookie="sessionid=a"), error_pages.NO_PRIMARY)
    assert site.ran_on == [primary]
    assert site.fetch("POST").status_code == 200


@pytest.mark.parametrize(("method", "kind"), [("GET", Kind.PAGE), ("POST", Kind.WRITE)])
def test_a_planned_change_sees_running_views(site: Site, method: str, kind: Kind) -> None:
    def running() -> set[Kind]:
        return set(filter(gate.has_running, Kind))

    def view(request: HttpRequest) -> HttpResponse:
        assert running() == {kind}
        current_request.record_commit_elsewhere()
        assert running() == {kind, Kind.PARTLY_SAVED}
        return HttpResponse()

    unfinished_requests.create_file(site.run_path)
    site.view = view
    with closing(Gate(site.run_path)) as gate:
        assert site.fetch(method).status_code == 200
        assert not running()


def fills_disk(request: HttpRequest) -> HttpResponse:
    error = OperationalError("The disk is full.")
    error.__cause__ = DiskFull("The disk is full.")
    raise_for_request(error, "default")
    raise AssertionError


def saves_a_part(request: HttpRequest) -> HttpResponse:
    current_request.record_commit_elsewhere()
    return cannot_write(request)


def reads_unconfirmed(request: HttpRequest) -> HttpResponse:
    error = OperationalError("The last change may be lost.")
    error.__cause__ = UnconfirmedRead("The last change may be lost.")
    raise_for_request(error, "default")
    raise AssertionError


def has_unknown_commit(request: HttpRequest) -> HttpResponse:
    error = CommitOutcomeUnknown("The commit may have succeeded.", "default")
    current_request.record_unknown_commit(error)
    raise error


@pytest.mark.parametrize(
    ("method", "view", "page"),
    [
        ("POST", cannot_write, error_pages.INTERRUPTED),
        ("GET", cannot_write, error_pages.INTERRUPTED),
        ("POST", reads_unconfirmed, error_pages.UNKNOWN),
        ("GET", reads_unconfirmed, error_pages.UNKNOWN),
        ("POST", fills_disk, error_pages.INTERRUPTED_BY_DISK),
        ("GET", fills_disk, error_pages.INTERRUPTED_BY_DISK),
        ("POST", saves_a_part, error_pages.PARTLY_SAVED),
        ("GET", saves_a_part, error_pages.PARTLY_SAVED),
        ("POST", has_unknown_commit, error_pages.UNKNOWN),
        ("GET", has_unknown_commit, error_pages.UNKNOWN),
    ],
)
def test_the_page_after_a_failure_says_what_is_saved(site: Site, method: str, view: View, page: ErrorPage) -> None:
    site.view = view
    assert_page(site.fetch(method), page)
    assert site.ran_on == ["web2"]


@pytest.mark.parametrize(("status", "expected"), [(200, 200), (409, 409), (400, 500)])
def test_a_view_may_handle_the_failure(site: Site, status: int, expected: int) -> None:
    """Django's sessions turn a database error into a 400."""

    def view(request: HttpRequest) -> HttpResponse:
        with pytest.raises(OperationalError):
            cannot_write(request)
        return HttpResponse(status=status)

    site.view = view
    assert (site.fetch("POST").status_code, site.ran_on) == (expected, ["web2"])
