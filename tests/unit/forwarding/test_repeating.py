"""What the sender does after a primary has not answered. With real nodes: tests/cluster/forwarding."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import pairwise
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.handlers.base import BaseHandler
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase
from django.test import RequestFactory, override_settings
from django.urls import path
from django.utils.deprecation import MiddlewareMixin

from litefs_django import conf, node
from litefs_django._litefs import overload
from litefs_django.db import current_request
from litefs_django.db.current_request import RequestState
from litefs_django.decorators import never_repeat
from litefs_django.exceptions import ForwardRequest
from litefs_django.forwarding import envelope, repeating, sending, signing
from litefs_django.forwarding.blocking_steps import Forward, ReadBody, ReadMount, RunInThread, RunSync, Sleep
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.signing import HOP, OUTCOME, REFUSAL, SignedParts, Signer
from litefs_django.forwarding.transport import ConnectionLost, NotSent, OutgoingRequest, PrimaryResponse
from litefs_django.forwarding.view_wrapping import track_views
from tests.support.machine import SECRET

NODES = {name: {"ADDRESS": name, "URL": f"http://{name}:8000"} for name in ("web1", "web2", "web3")}
SIGNER = Signer((SECRET,))


def record_marker(request: HttpRequest) -> HttpResponse:
    state = current_request.get()
    assert state is not None
    request.META["saved"].append(state.marker(has_saved_rows=True).is_saved)
    return HttpResponse()


async def arecord_marker(request: HttpRequest) -> HttpResponse:
    return await sync_to_async(record_marker)(request)


class RecordingMiddleware(MiddlewareMixin):
    def process_view(self, request: HttpRequest, *arguments: Any) -> None:
        record_marker(request)

    def process_response(self, request: HttpRequest, response: HttpResponse) -> HttpResponse:
        return record_marker(request)


urlpatterns = [path("sync/", record_marker), path("async/", arecord_marker)]

Answer = Callable[[OutgoingRequest], PrimaryResponse]


@pytest.fixture(autouse=True)
def _on_a_replica(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    litefs = {"NODE": "web1", "NODES": NODES, "PRIMARY": "web2", "SECRET": SECRET, "FORWARDING_TIMEOUT": 5}
    monkeypatch.setattr(repeating, "_old_formats", {})
    monkeypatch.setattr(sending, "_changed_on_way", set())
    with override_settings(LITEFS={**litefs, "MOUNT_PATH": "/litefs", "DATA_PATH": "/data"}, ROOT_URLCONF=__name__):
        yield


def responds(status: int, *headers: tuple[str, str]) -> Answer:
    return lambda outgoing: PrimaryResponse(iter(()), status, "", list(headers))


def refuses(status: int, *headers: tuple[str, str]) -> Answer:
    def answer(outgoing: OutgoingRequest) -> PrimaryResponse:
        refusal = SIGNER.sign_refusal(dict(outgoing.headers)[HOP])
        return responds(status, (REFUSAL, refusal), *headers)(outgoing)

    return answer


def breaks(outgoing: OutgoingRequest) -> PrimaryResponse:
    raise ConnectionLost("reset") from ConnectionResetError()


def hangs(outgoing: OutgoingRequest) -> PrimaryResponse:
    raise ConnectionLost("timed out") from TimeoutError()


def is_down(outgoing: OutgoingRequest) -> PrimaryResponse:
    raise NotSent("refused")


answers = responds(200, (OUTCOME, signing.FINAL))
cannot_tell = responds(504, (OUTCOME, signing.OPEN))
is_overloaded = responds(503, (overload.HEADER, "1"))
is_format_7 = refuses(421)


class Primaries:
    """Executes the steps of a request. Each node of the script is the primary in turn, and the last one stays."""

    def __init__(self, script: list[tuple[str, Answer]], *, litefs_survives: bool) -> None:
        self.deliveries: list[Any] = []
        self._left = script.copy()
        self._litefs_survives = litefs_survives

    def execute(self, step: object) -> object:
        match step:
            case ReadMount():
                return conf.get_settings().cluster.get(self._left[0][0])
            case ReadBody(original):
                return original.body()
            case RunSync(function):
                return function()
            case RunInThread():
                return self._litefs_survives
            case Sleep(seconds):
                time.sleep(seconds)
                return None
            case Forward(outgoing):
                return self._receive(outgoing)
        raise AssertionError(step)

    def _receive(self, outgoing: OutgoingRequest) -> PrimaryResponse:
        headers = dict(outgoing.headers)
        received = SignedParts(method="POST", target="/", host="", headers=[])
        self.deliveries.append(envelope.unseal(SIGNER, headers[HOP], headers[envelope.ENVELOPE], received).delivery)
        _, answer = self._left.pop(0) if len(self._left) > 1 else self._left[0]
        return answer(outgoing)


def post(script: list[tuple[str, Answer]], *, litefs_survives: bool = False) -> tuple[HttpResponseBase, list[str]]:
    """Return the response, and the kinds of the deliveries."""
    primaries = Primaries(script, litefs_survives=litefs_survives)
    steps = handle(RequestFactory().post("/", b"x", "text/plain"), holds_thread=True)
    try:
        step = next(steps)
        while True:
            try:
                result = primaries.execute(step)
            except (ConnectionLost, NotSent) as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        response = end.value
    # Each further delivery has the id of the last first one.
    for earlier, later in pairwise(primaries.deliveries):
        assert later is None or (later.id == earlier.id) == (later.kind != "first")
    return response, [each.kind if each else "no id" for each in primaries.deliveries]


@pytest.mark.parametrize(
    ("script", "kinds"),
    [
        ([("web2", breaks), ("web3", answers)], "first repeat"),
        ([("web2", hangs), ("web2", hangs), ("web3", answers)], "first question repeat"),
        ([("web2", responds(502)), ("web3", answers)], "first repeat"),
        ([("web2", cannot_tell), ("web2", answers)], "first repeat"),
        ([("web2", breaks), ("web2", is_down), ("web2", answers)], "first question repeat"),
        ([("web2", hangs), ("web2", answers)], "first question"),
        ([("web2", breaks), ("web3", breaks), ("web2", answers)], "first repeat question"),
        ([("web2", breaks), ("web3", cannot_tell), ("web3", answers)], "first repeat question"),
        ([("web2", breaks), ("web3", refuses(503)), ("web3", answers)], "first repeat repeat"),
        ([("web2", breaks), ("web3", is_overloaded), ("web3", answers)], "first repeat repeat"),
        ([("web2", breaks), ("web3", responds(403)), ("web3", answers)], "first repeat question"),
        ([("web2", refuses(503)), ("web3", answers)], "first first"),
        ([("web2", refuses(421, (OUTCOME, signing.OPEN))), ("web2", answers)], "first first"),
    ],
    ids=[
        "dead",
        "hanging",
        "only its proxy lives",
        "unknown commit",
        "same node again",
        "slow view",
        "two failures",
        "unknown commit of the repeat",
        "repeat is refused",
        "repeat meets an overload",
        "repeat does not reach the middleware",
        "refused",
        "changed on the way",
    ],
)
def test_deliveries(script: list[tuple[str, Answer]], kinds: str) -> None:
    response, sent = post(script)
    assert (response.status_code, sent) == (200, kinds.split())


@pytest.mark.parametrize("failure", [breaks, hangs])
def test_a_request_that_may_have_killed_its_server_does_not_run_again(failure: Answer) -> None:
    _, sent = post([("web2", failure), ("web2", is_down), ("web3", answers)], litefs_survives=True)
    assert sent == ["first", "question", "question"]


@pytest.mark.parametrize("answer", [responds(502, (OUTCOME, signing.FINAL)), responds(413), is_overloaded])
def test_the_first_answer_reaches_the_visitor(answer: Answer) -> None:
    response, sent = post([("web2", answer)])
    assert isinstance(response, PrimaryResponse)
    assert sent == ["first"]


@pytest.mark.parametrize("answer", [is_down, hangs, is_overloaded, refuses(503), cannot_tell])
def test_no_page_says_not_saved_after_a_silence(settings: Any, answer: Answer) -> None:
    settings.LITEFS = {**settings.LITEFS, "FORWARDING_TIMEOUT": 0.1}
    response, _ = post([("web2", breaks), ("web3", answer)])
    assert (response.status_code, response.get("Retry-After")) == (504, None)


def test_the_primary_probes_a_sender_whose_body_is_missing(settings: Any) -> None:
    sent = []

    def record(outgoing: OutgoingRequest) -> PrimaryResponse:
        sent.append(dict(outgoing.headers))
        return answers(outgoing)

    post([("web2", record)])
    settings.LITEFS = {**settings.LITEFS, "NODE": "web2"}
    request = RequestFactory().post("/", b"x", "text/plain", headers=sent[0])
    with socket.socket() as connection, closing(handle(request, holds_thread=True)) as steps:
        request.META["gunicorn.socket"] = connection
        assert isinstance(next(steps), ReadBody)
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_format_7_gets_no_id_and_no_repeat() -> None:
    response, sent = post([("web2", is_format_7), ("web2", breaks), ("web3", answers)])
    assert (response.status_code, sent) == (504, ["first", "no id"])
    assert post([("web2", responds(200))])[1] == ["no id"]
    assert not sending._changed_on_way


def test_format_7_cannot_answer_a_repeat() -> None:
    response, sent = post([("web2", breaks), ("web3", is_format_7), ("web3", answers)])
    assert (response.status_code, sent) == (504, ["first", "repeat"])


@pytest.mark.parametrize(
    ("is_primary", "is_repeated", "runs"), [(True, False, True), (True, True, False), (False, False, False)]
)
def test_never_repeat(monkeypatch: pytest.MonkeyPatch, is_primary: bool, is_repeated: bool, runs: bool) -> None:
    """A GET request on a replica must be forwarded before the function begins."""
    monkeypatch.setattr(node, "is_primary", lambda: is_primary)
    request = RequestFactory().get("/")
    view: Any = never_repeat(lambda request: HttpResponse())
    with RequestState(request).as_current() as state:
        state.is_repeated = is_repeated
        if runs:
            view(request)
        else:
            with pytest.raises(ForwardRequest):
                view(request)
    assert (state.may_repeat, state.has_written) == (not is_primary, runs)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("url", ["/sync/", "/async/"])
def test_only_the_view_saves_a_request(settings: Any, url: str, is_async: bool) -> None:
    settings.MIDDLEWARE = [f"{__name__}.RecordingMiddleware"]
    track_views()
    handler = BaseHandler()
    handler.load_middleware(is_async=is_async)
    get_response = async_to_sync(handler.get_response_async) if is_async else handler.get_response
    request = RequestFactory().post(url, saved=[])
    with RequestState(request).as_current() as state:
        state.id = "1"
        get_response(request)
    assert request.META["saved"] == [False, True, False]
