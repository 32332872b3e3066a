"""The steps of a forwarded request, without a cluster. With one: tests/cluster/forwarding."""

import errno
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.http.response import HttpResponseBase
from django.test import RequestFactory, override_settings

from litefs_django import node
from litefs_django.cluster.standby.received_file import ReceivedFileWriter
from litefs_django.conf import site_conf
from litefs_django.db import current_request
from litefs_django.forwarding import log, receiving, waiting
from litefs_django.forwarding.blocking_steps import (
    Forward,
    ReadBody,
    ReadMount,
    RunSync,
    RunView,
    Sleep,
    Step,
    Steps,
)
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.wire import signing
from litefs_django.forwarding.wire.signing import HOP, REFUSAL, Signer
from litefs_django.forwarding.wire.transport import NotSent, PrimaryResponse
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
    return advance(steps, site_conf.get_settings().cluster.get(name))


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


def stopped_view() -> BaseException:
    """Return the exception of a view that cannot write on this node."""
    request = current_request.get()
    assert request is not None
    return request.stop(OperationalError())


def unreachable(steps: Steps[HttpResponseBase]) -> HttpResponseBase:
    """Return the response if the primary, web2, accepts no connection."""
    step = advance(steps)
    while True:
        try:
            if isinstance(step, Forward):
                step = steps.throw(NotSent("Connection refused"))
            else:
                time.sleep(step.seconds if isinstance(step, Sleep) else 0)
                step = advance(steps, site_conf.get_settings().cluster.get("web2"))
        except StopIteration as end:
            response: HttpResponseBase = end.value
            return response


def test_timeout_excludes_time_in_view(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The view of a page runs for longer than FORWARDING_TIMEOUT before its node stops it."""
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": 0.05}
    steps = handle(RequestFactory().get("/"), holds_thread=True)
    sent = forward(steps)
    time.sleep(0.1)
    assert isinstance(refuse(steps, sent, receiving.STOPPED_STATUS), Sleep)
    assert not caplog.messages


@pytest.mark.parametrize(("timeout", "attempts"), [(19, 1), (20, 3), (100, 4)])
def test_a_request_that_is_always_refused_slowly_ends(
    monkeypatch: pytest.MonkeyPatch, settings: Any, timeout: int, attempts: int
) -> None:
    """A slow refusal shows a blocked server. With the default timeout, the request waits for one further minute."""
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": timeout}
    clock = Mock(return_value=time.monotonic())
    monkeypatch.setattr(time, "monotonic", clock)
    steps = begin()
    results = []
    for _ in range(attempts):
        sent = forward(steps)
        clock.return_value += 31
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


def test_body_that_a_restarted_view_has_read_is_forwarded(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """web2 has refused a page with a large body. This node becomes the primary, and loses the role in the view."""
    settings.FILE_UPLOAD_MAX_MEMORY_SIZE = 1000
    settings.LITEFS = {**settings.LITEFS, "READS": ["*"]}
    monkeypatch.setattr(node, "is_stalled", lambda: True)
    steps = handle(RequestFactory().generic("GET", "/", bytes(3000)), holds_thread=True)
    assert isinstance(refuse(steps, forward(steps)), Sleep)
    view = find_primary(steps, "web1")
    assert isinstance(view, RunView)
    assert len(view.request.read()) == 3000
    assert isinstance(steps.throw(stopped_view()), RunSync)
    assert isinstance(advance(steps), Sleep)
    assert sum(map(len, forward(steps).outgoing.body.chunks())) == 3000
    steps.close()


def test_large_upload_to_the_primary_is_received_first(settings: Any, tmp_path: Path) -> None:
    """With ATOMIC_REQUESTS, the view would keep the writer lock while a slow client sends the body."""
    settings.FILE_UPLOAD_MAX_MEMORY_SIZE = 1000
    settings.LITEFS = {**settings.LITEFS, "RUN_PATH": tmp_path}
    ReceivedFileWriter(tmp_path).begin(0)
    request = RequestFactory().generic("POST", "/", bytes(3000))
    steps = handle(request, holds_thread=True)
    view = find_primary(steps, "web1")
    assert isinstance(view, RunView)
    assert len(view.request.read()) == 3000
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
        steps = handle(RequestFactory().generic("POST", "/", b"x"), holds_thread=True)
        requests.append(RequestFactory().generic("POST", "/", b"x", headers=dict(forward(steps).outgoing.headers)))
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


def test_a_fixed_primary_without_the_lease_is_awaited() -> None:
    steps = begin()
    assert isinstance(next(steps), ReadMount)
    assert isinstance(advance(steps), Sleep)
    assert forward(steps).outgoing.url == "http://web2:8000"
    steps.close()


def test_slow_view_on_the_primary_does_not_block_other_requests(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The primary refused a connection for a moment, and now responds slowly."""
    settings.LITEFS = {**settings.LITEFS, "MAX_WAITING_REQUESTS": 1}
    monkeypatch.setattr(waiting, "GRACE", 0.0)
    slow, other = begin(), begin()
    forward(slow)
    assert isinstance(slow.throw(NotSent("Connection refused")), Sleep)
    assert isinstance(slow.send(None), ReadMount)
    sent = advance(slow, site_conf.get_settings().cluster.get("web2"))
    assert isinstance(sent, Forward)
    sent.outgoing.on_connected()
    forward(other)
    slow.close()
    other.close()
