"""The steps of a forwarded request, without a cluster. With one: tests/cluster/forwarding."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest
from django.contrib.sessions.backends.db import SessionStore
from django.db import OperationalError
from django.http import HttpResponse
from django.http.response import HttpResponseBase
from django.test import RequestFactory, override_settings
from litefs_django.db.backends.sqlite3.commit_hooks import run_once

from litefs_django import conf, node
from litefs_django.db import current_request
from litefs_django.db.current_request import StopReason
from litefs_django.exceptions import NotPrimaryError
from litefs_django.forwarding import flow, log, receivers, receiving, signing, waiting
from litefs_django.forwarding.blocking_steps import (
    Forward,
    ReadBody,
    ReadMount,
    RunInThread,
    RunSync,
    RunView,
    Sleep,
    Step,
    Steps,
)
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.read_your_writes import PositionCookie
from litefs_django.forwarding.signing import HOP, REFUSAL, Signer
from litefs_django.forwarding.transport import ConnectionLost, NotSent, PrimaryResponse, close_resources
from tests.support.machine import SECRET

NODES = {name: {"ADDRESS": name, "URL": f"http://{name}:8000"} for name in ("web1", "web2", "web3")}

urlpatterns: list[Any] = []


@pytest.fixture(autouse=True)
def _on_a_replica() -> Iterator[None]:
    litefs = {
        "NODE": "web1",
        "NODES": NODES,
        "PRIMARY": "web2",
        "SECRET": SECRET,
        "MOUNT_PATH": "/litefs",
        "DATA_PATH": "/var/lib/litefs",
    }
    with override_settings(LITEFS=litefs, ROOT_URLCONF=__name__):
        yield


def begin() -> Steps[HttpResponseBase]:
    return handle(RequestFactory().post("/", {"text": "x"}), holds_thread=True)


def advance(steps: Steps[HttpResponseBase], result: object = None) -> Step:
    """Send the result of a step to the generator. Return the next step, except those that can be run here."""
    step = steps.send(result)
    if isinstance(step, RunSync):
        return advance(steps, step.function())
    return advance(steps, step.original.body()) if isinstance(step, ReadBody) else step


def find_primary(steps: Steps[HttpResponseBase], name: str = "web2") -> Step:
    """Run the steps until the primary is known."""
    assert isinstance(advance(steps), ReadMount)
    return advance(steps, conf.get_settings().cluster.get(name))


def forward(steps: Steps[HttpResponseBase]) -> Forward:
    """Run the steps until the request is sent to web2, the primary."""
    sent = find_primary(steps)
    assert isinstance(sent, Forward)
    return sent


def refuse(steps: Steps[HttpResponseBase], sent: Forward, status: int = 503) -> object:
    """Let web2 refuse the request. Return the next step, or the response."""
    refusal = Signer((SECRET,)).sign_refusal(dict(sent.outgoing.headers)[HOP])
    try:
        return advance(steps, PrimaryResponse(iter(()), status, "", [(REFUSAL, refusal)]))
    except StopIteration as end:
        return end.value


def timed_out() -> ConnectionLost:
    error = ConnectionLost("timed out")
    error.__cause__ = TimeoutError()
    return error


def stopped_view() -> BaseException:
    """Return the exception of a view that cannot write on this node."""
    request = current_request.get()
    assert request is not None
    return request.stop(OperationalError(), StopReason.NODE)


def unreachable(steps: Steps[HttpResponseBase]) -> HttpResponseBase:
    """Return the response if the primary, web2, accepts no connection."""
    step = advance(steps)
    while True:
        try:
            if isinstance(step, Forward):
                step = steps.throw(NotSent("Connection refused"))
            else:
                time.sleep(step.seconds if isinstance(step, Sleep) else 0)
                step = advance(steps, conf.get_settings().cluster.get("web2"))
        except StopIteration as end:
            response: HttpResponseBase = end.value
            return response


def test_timeout_excludes_time_in_view(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The view runs for longer than FORWARDING_TIMEOUT before the node refuses its write."""
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": 0.05}
    steps = begin()
    sent = forward(steps)
    time.sleep(0.1)
    assert isinstance(refuse(steps, sent), Sleep)
    assert not caplog.messages


@pytest.mark.parametrize(("timeout", "attempts"), [(20, 3), (100, 4)])
def test_a_slow_view_that_is_always_refused_ends(
    monkeypatch: pytest.MonkeyPatch, settings: Any, timeout: int, attempts: int
) -> None:
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": timeout}
    clock = Mock(return_value=time.monotonic())
    monkeypatch.setattr(time, "monotonic", clock)
    steps = begin()
    results = []
    for _ in range(attempts):
        sent = forward(steps)
        clock.return_value += 30
        results.append(refuse(steps, sent))
    steps.close()
    response = results.pop()
    assert all(isinstance(result, Sleep) for result in results)
    assert isinstance(response, HttpResponseBase)
    assert response.status_code == 503


@pytest.mark.parametrize("window", [10.0, 0.0])
def test_refusal_of_expired_signature(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, window: float
) -> None:
    """Retry if the request has waited on a paused node. If it has not, the clocks differ."""
    monkeypatch.setattr(signing, "WINDOW", window)
    steps = begin()
    result = refuse(steps, forward(steps), status=403)
    if window:
        assert isinstance(result, HttpResponseBase)
        assert result.status_code == 503
        assert "'web2': its clock and the clock of 'web1' differ by more than 10 s" in caplog.messages[0]
    else:
        assert isinstance(result, Sleep)


@pytest.mark.parametrize(("timeout", "is_extended"), [(19, False), (None, True), (20, True), (60, True)])
def test_only_a_timeout_below_the_default_is_exact(settings: Any, timeout: int | None, is_extended: bool) -> None:
    if timeout is not None:
        settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": timeout}
    assert (forward(begin()).outgoing.extension is not None) == is_extended


@pytest.mark.parametrize("litefs", [{}, {"FORWARDING_TIMEOUT": 25}])
def test_second_signature_outlasts_the_queue(
    monkeypatch: pytest.MonkeyPatch, settings: Any, litefs: dict[str, int]
) -> None:
    settings.LITEFS = {**settings.LITEFS, **litefs}
    steps = begin()
    first = forward(steps)
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 33)
    assert isinstance(refuse(steps, first, status=403), Sleep)
    second = forward(steps)
    steps.close()
    hops = [Signer((SECRET,)).read(dict(sent.outgoing.headers)[HOP]) for sent in (first, second)]
    assert [hop.is_valid_at(hop.issued + 33) for hop in hops] == [False, True]


@pytest.fixture
def _lacks_clients_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_behind(cookie: PositionCookie) -> Steps[bool]:
        return False
        yield

    monkeypatch.setattr(PositionCookie, "catch_up", is_behind)


def time_out(steps: Steps[HttpResponseBase]) -> Step:
    """Let the primary stay silent, together with its LiteFS. Return the next step."""
    assert isinstance(steps.throw(timed_out()), RunInThread)
    return steps.send(False)


def log_out(steps: Steps[HttpResponseBase]) -> HttpResponseBase:
    """Let the running view delete the session's cookie. Return the response that the client gets."""
    response = HttpResponse()
    response.delete_cookie("sessionid")
    with pytest.raises(StopIteration) as end:
        advance(steps, response)
    sent: HttpResponseBase = end.value.value
    return sent


@pytest.mark.usefixtures("_lacks_clients_write")
def test_no_hook_runs_if_the_primary_may_have_run_it() -> None:
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    forward(steps)
    assert isinstance(time_out(steps), RunView)
    run_once(lambda: pytest.fail("The hook has run."))()
    assert log_out(steps).status_code == 504


@pytest.mark.usefixtures("_lacks_clients_write")
def test_a_response_stays_stale_after_a_commit_to_another_database() -> None:
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    forward(steps)
    assert isinstance(steps.throw(NotSent("Connection refused")), RunView)
    current_request.record_commit_elsewhere()
    assert not log_out(steps).cookies


@pytest.mark.usefixtures("_lacks_clients_write")
def test_no_receiver_writes_if_the_primary_may_have_run_it() -> None:
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    forward(steps)
    assert isinstance(time_out(steps), RunView)
    close_resources(log_out(steps))
    hook = Mock()
    with receivers._guard_finish(hook, {}):
        run_once(hook)()
    receivers._forget_last_response()
    assert not hook.called


@pytest.mark.usefixtures("_lacks_clients_write")
def test_a_stale_response_keeps_the_clients_position(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another request has changed a shared file meanwhile."""
    monkeypatch.setattr(PositionCookie, "_changed_directories", lambda cookie: ["files"])
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    forward(steps)
    assert isinstance(steps.throw(NotSent("Connection refused")), RunView)
    assert not log_out(steps).cookies


def test_a_replica_leaves_the_hooks_after_a_change_of_the_session_to_the_primary() -> None:
    """The hook mails the code that the view has put there. Only the primary's code is saved."""
    request = RequestFactory().get("/")
    steps = handle(request, holds_thread=True)
    assert isinstance(advance(steps), RunView)
    request.session = SessionStore()
    request.session["code"] = "1234"
    hook = Mock()
    run_once(hook)()
    assert not hook.called
    primary = conf.get_settings().cluster.get("web2")
    assert isinstance(steps.send(HttpResponse()), RunSync)
    assert isinstance(advance(steps), ReadMount)
    assert isinstance(advance(steps, primary), ReadMount)
    assert isinstance(advance(steps, primary), Forward)
    steps.close()


@pytest.mark.parametrize(("engine", "is_deleted"), [("db", False), ("signed_cookies", True)])
def test_a_lagging_replica_keeps_the_session_of_a_client_without_a_position(
    settings: Any, monkeypatch: pytest.MonkeyPatch, engine: str, is_deleted: bool
) -> None:
    settings.SESSION_ENGINE = f"django.contrib.sessions.backends.{engine}"
    monkeypatch.setattr(node, "waiting_since", lambda: time.monotonic() - 0.5)
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    assert isinstance(advance(steps), ReadMount)
    assert isinstance(advance(steps, False), RunView)
    assert ("sessionid" in log_out(steps).cookies) == is_deleted


@pytest.mark.usefixtures("_lacks_clients_write")
def test_view_runs_with_a_body_that_was_sent() -> None:
    """The primary was sent a large body to read the browser's writes, and did not respond."""
    steps = handle(RequestFactory().generic("GET", "/", bytes(3_000_000)), holds_thread=True)
    sent = forward(steps)
    assert sum(map(len, sent.outgoing.body.chunks())) == 3_000_000
    view = time_out(steps)
    assert isinstance(view, RunView)
    assert len(view.request.read()) == 3_000_000
    steps.close()


def test_body_that_a_restarted_view_has_read_is_forwarded() -> None:
    """web2 has refused a large upload. This node becomes the primary, and loses the role while the view runs."""
    steps = handle(RequestFactory().generic("POST", "/", bytes(3_000_000)), holds_thread=True)
    assert isinstance(refuse(steps, forward(steps)), Sleep)
    view = find_primary(steps, "web1")
    assert isinstance(view, RunView)
    assert len(view.request.read()) == 3_000_000
    assert isinstance(steps.throw(stopped_view()), RunSync)
    assert sum(map(len, forward(steps).outgoing.body.chunks())) == 3_000_000
    steps.close()


def test_large_upload_to_the_primary_is_received_first() -> None:
    """With ATOMIC_REQUESTS, the view would keep the writer lock while a slow client sends the body."""
    request = RequestFactory().generic("POST", "/", bytes(3_000_000))
    steps = handle(request, holds_thread=True)
    view = find_primary(steps, "web1")
    assert isinstance(view, RunView)
    assert len(view.request.read()) == 3_000_000
    # If the node then loses the role, the request is forwarded.
    assert isinstance(steps.throw(stopped_view()), RunSync)
    assert isinstance(advance(steps), ReadMount)
    steps.close()


@pytest.mark.parametrize(("size", "status"), [(10, None), (11, 413)])
def test_upload_limit(settings: Any, size: int, status: int | None) -> None:
    settings.LITEFS = {**settings.LITEFS, "MAX_UPLOAD_SIZE": 10}
    steps = handle(RequestFactory().generic("POST", "/", bytes(size)), holds_thread=True)
    if status is None:
        forward(steps)
        steps.close()
    else:
        with pytest.raises(StopIteration) as end:
            forward(steps)
        assert end.value.value.status_code == status


def test_writes_without_a_view_are_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A middleware writes for each path that a crawler tries."""
    monkeypatch.setattr(flow, "_logged_views", set())
    caplog.set_level("INFO", "litefs_django.forwarding")
    for path in ("/first", "/second"):
        steps = handle(RequestFactory().get(path), holds_thread=True)
        assert isinstance(advance(steps), RunView)
        request = current_request.get()
        assert request is not None
        assert isinstance(steps.throw(request.stop(NotPrimaryError(), StopReason.NODE)), RunSync)
        forward(steps)
        steps.close()
    (message,) = caplog.messages
    assert message.startswith("/first wrote to the database in a GET request")


def test_full_run_path_is_logged_once(
    settings: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The full disk is a fake. As a real one does, it names the file, which differs for each request."""

    def create(path: str) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    monkeypatch.setattr(receiving, "_create", create)
    monkeypatch.setattr(log, "_last_logged", {})
    requests = []
    for _ in range(2):
        steps = handle(RequestFactory().generic("POST", "/"), holds_thread=True)
        requests.append(RequestFactory().generic("POST", "/", headers=dict(forward(steps).outgoing.headers)))
        steps.close()
    settings.LITEFS = {**settings.LITEFS, "NODE": "web2"}
    for request in requests:
        with pytest.raises(StopIteration) as end:
            advance(handle(request, holds_thread=True))
        assert REFUSAL in end.value.value
    assert caplog.messages == ["Refused requests from other nodes: cannot write to RUN_PATH (No space left on device)"]


def test_log_unreachable_nodes(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": 0.01}
    assert unreachable(begin()).status_code == 503
    assert caplog.messages[0] == (
        "POST / found no primary within 0.01 s; cannot connect to web2 at http://web2:8000 (Connection refused)"
    )


def test_fixed_primary_is_tried_while_litefs_is_disconnected() -> None:
    steps = begin()
    assert isinstance(next(steps), ReadMount)
    assert isinstance(advance(steps), ReadMount)
    sent = steps.send(None)
    assert isinstance(sent, Forward)
    assert sent.outgoing.url == "http://web2:8000"
    steps.close()


def test_slow_view_on_the_primary_does_not_block_other_requests(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The primary refused a connection for a moment, and now responds slowly."""
    settings.LITEFS = {**settings.LITEFS, "MAX_WAITING_REQUESTS": 1}
    monkeypatch.setattr(waiting, "GRACE", 0.0)
    slow, other = begin(), begin()
    forward(slow)
    assert isinstance(slow.throw(NotSent("Connection refused")), Sleep)
    assert isinstance(slow.send(None), ReadMount)
    sent = slow.send(conf.get_settings().cluster.get("web2"))
    assert isinstance(sent, Forward)
    sent.outgoing.on_connected()
    forward(other)
    slow.close()
    other.close()
