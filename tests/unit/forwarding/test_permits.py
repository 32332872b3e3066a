"""Many writes wait for a primary. With real servers: tests/cluster/forwarding/test_workers.py."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, nullcontext
from typing import Any
from unittest.mock import ANY

import pytest
from django.http import HttpRequest
from django.test import RequestFactory

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.forwarding import function_calls, waiting
from litefs_django.forwarding.blocking_steps import Forward, ReadMount, Sleep, Step, WaitFor
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.waiting import PERMITS
from litefs_django.forwarding.wire.transport import NotSent, PrimaryResponse
from tests.unit.forwarding.test_flow import _on_a_replica, advance  # noqa: F401

urlpatterns: list[Any] = []


class Write:
    """A request on a replica. `step` is the step at which it stands, until it has a `status`."""

    def __init__(self, request: HttpRequest) -> None:
        self.status: int | None = None
        self._steps = handle(request, holds_thread=not function_calls.is_own(request))
        self.step: Step | None = None
        self.go_on()

    def go_on(self, result: object = None) -> None:
        try:
            self.step = advance(self._steps, result)
            while isinstance(self.step, ReadMount):
                self.step = advance(self._steps, site_conf.get_settings().cluster.get("web2"))
        except StopIteration as end:
            self.step = None
            self.status = end.value.status_code

    def fail(self) -> None:
        """Find no primary, and sleep."""
        if isinstance(self.step, Forward):
            self.step = self._steps.throw(NotSent("Connection refused"))
        assert isinstance(self.step, Sleep)
        self.go_on()

    def succeed(self) -> None:
        assert isinstance(self.step, Forward)
        self.step.outgoing.on_connected()
        self.go_on(PrimaryResponse(iter(()), 200, "", []))

    def close(self) -> None:
        self._steps.close()


Begin = Callable[..., Write]


@pytest.fixture
def begin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Begin]:
    """A function that begins a request in one of this package's workers."""
    monkeypatch.setattr(waiting, "_running", {})
    with ExitStack() as stack:
        stack.callback(waiting.parking.reset, waiting.parking.set(nullcontext))
        yield lambda request=None: stack.enter_context(closing(Write(request or RequestFactory().post("/"))))


@pytest.fixture
def skip(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    def skip_time(seconds: float) -> None:
        monotonic = time.monotonic
        monkeypatch.setattr(time, "monotonic", lambda: monotonic() + seconds)

    return skip_time


def fail_all(begin: Begin, count: int) -> list[Write]:
    writes = [begin() for _ in range(count)]
    for write in writes:
        write.fail()
    return writes


def sending(writes: list[Write]) -> list[Write]:
    """Wake those that wait for a permit, and return those that are being sent."""
    for write in writes:
        if isinstance(write.step, WaitFor):
            write.go_on()
    return [write for write in writes if isinstance(write.step, Forward)]


def test_hundreds_wait_and_go_on_a_few_at_a_time(begin: Begin, skip: Callable[[float], None]) -> None:
    writes = fail_all(begin, 200)
    skip(3)
    for number, write in enumerate(writes):
        assert sending(writes) == writes[number : number + PERMITS]
        write.succeed()
    assert {write.status for write in writes} == {200}


def test_attempts_to_reach_a_replaced_primary_keep_no_permit(begin: Begin, monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine is dead, so they end only after CONNECT_TIMEOUT."""
    replaced: set[str] = set()
    monkeypatch.setattr(node, "has_successor", replaced.__contains__)
    writes = fail_all(begin, PERMITS + 1)
    assert sending(writes) == sending(writes) == writes[:PERMITS]
    assert writes[-1].step == WaitFor(ANY, waiting.CHECK_INTERVAL)
    replaced.add("web2")
    assert sending(writes) == writes


@pytest.mark.parametrize("cause", ["stock worker", "setting"])
def test_the_limit_applies(begin: Begin, skip: Callable[[float], None], settings: Any, cause: str) -> None:
    if cause == "setting":
        settings.LITEFS = {**settings.LITEFS, "MAX_WAITING_REQUESTS": 4}
    else:
        waiting.parking.set(None)
    writes = fail_all(begin, 7)
    skip(waiting.GRACE)
    sending(writes)
    assert [write.status for write in writes] == [None] * 4 + [503] * 3


def test_a_failed_attempt_goes_to_the_end(begin: Begin) -> None:
    first, *others = writes = fail_all(begin, PERMITS + 1)
    first.fail()
    assert sending(writes) == others


def test_slow_views_do_not_stop_the_queue(begin: Begin, skip: Callable[[float], None]) -> None:
    writes = fail_all(begin, 3 * PERMITS)
    skip(waiting.PERMIT_LIFETIME)
    assert sending(writes) == writes[: 2 * PERMITS]


def test_new_writes_follow_only_those_that_have_failed(begin: Begin) -> None:
    """Otherwise the queue might never end."""
    writes = fail_all(begin, PERMITS + 1)
    assert isinstance(begin().step, WaitFor)
    writes[0].succeed()
    assert sending(writes) == writes[1:]
    for write in writes[1:]:
        assert isinstance(write.step, Forward)
        write.step.outgoing.on_connected()
    assert isinstance(begin().step, Forward)


def test_a_call_takes_no_permit(begin: Begin) -> None:
    """Its caller may have one."""
    fail_all(begin, PERMITS + 1)
    call = begin(function_calls.as_request("function", (), {}))
    call.fail()
    assert isinstance(call.step, Forward)


def test_a_write_gets_a_last_attempt_after_its_timeout(
    begin: Begin, skip: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiting, "PERMIT_LIFETIME", 1000)
    old = begin()
    skip(15)
    writes = fail_all(begin, 3 * PERMITS)
    old.fail()
    skip(10)
    assert not sending([old])
    writes[0].succeed()
    assert sending([old]), "it goes before those that have time"
    skip(waiting.LONGEST_QUEUE)
    sending(writes)
    assert {write.status for write in writes[PERMITS:]} == {503}
