"""The format of calls with @runs_on_primary. On a cluster: tests/system/third_party/test_api.py."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured, SynchronousOnlyOperation, ValidationError
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils.translation import gettext_lazy

from litefs_django import CommitOutcomeUnknown
from litefs_django.decorators import runs_on_primary
from litefs_django.forwarding import function_caller, function_calls
from litefs_django.forwarding.wire.transport import PrimaryResponse
from litefs_django.ipc import overload
from tests.support.machine import SECRET


class WithKeywordError(LookupError):
    def __init__(self, *, key: str) -> None:
        super().__init__(key)


ERRORS = {
    "nested": Group.DoesNotExist("no group"),
    "lazy": ValidationError({"name": gettext_lazy("This field is required.")}),
    "keyword": WithKeywordError(key="a"),
    "unknown": CommitOutcomeUnknown("maybe", "default"),
}


@runs_on_primary
def echo(*args: Any, error: str = "") -> Any:
    if error == "result":
        return set()
    if error:
        raise ERRORS[error]
    return args


@pytest.fixture(autouse=True)
def _with_secret(configure: Callable[..., None]) -> None:
    configure({"SECRET": SECRET})


def call(name: str, *args: Any, **kwargs: Any) -> Any:
    response = function_calls.respond(function_calls.as_request(f"{__name__}:{name}", args, kwargs))
    return function_calls.result_of(response.content)


def test_one_machine_converts_values_like_a_cluster() -> None:
    assert echo((1, 2), {3: "ä"}) == call("echo", (1, 2), {3: "ä"}) == [[1, 2], {"3": "ä"}]
    with pytest.raises(TypeError, match=r"echo was not called.*Group is not JSON serializable"):
        echo(Group())
    with pytest.raises(TypeError, match=r"echo has run.*set is not JSON serializable"):
        echo(error="result")


def test_a_direct_call_in_async_code() -> None:
    """On a replica, it would block the event loop instead of failing."""

    async def consumer() -> None:
        echo()

    with pytest.raises(SynchronousOnlyOperation):
        asyncio.run(consumer())


@pytest.mark.parametrize("name", ERRORS)
def test_exceptions(name: str) -> None:
    with pytest.raises(type(ERRORS[name])) as raised:
        call("echo", error=name)
    assert str(raised.value) == str(ERRORS[name])
    assert "raise ERRORS[error]" in raised.value.__notes__[0]


def test_only_signed_calls_of_marked_functions(rf: RequestFactory) -> None:
    with pytest.raises(ImproperlyConfigured, match="has no function"):
        call("call")
    signed = function_calls.as_request(f"{__name__}:echo", [], {}).body
    assert function_calls.respond(rf.post("/", b"A" + signed, content_type="text/plain")).status_code == 403


def test_functions_that_another_node_cannot_call() -> None:
    async def coroutine() -> None: ...

    for function in (coroutine, lambda: None, Group.save):
        with pytest.raises(TypeError, match="at the top level of a module"):
            runs_on_primary(function)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (HttpResponse(b'{"message": "Nothing was saved."}', status=503), "no primary was available"),
        (PrimaryResponse(iter([b"{}"]), 503, "", [(overload.HEADER, "1")]), "the primary is overloaded"),
        (PrimaryResponse(iter([b"a proxy's page"]), 503, "", []), "may or may not"),
        (PrimaryResponse(iter([b"a page of the site"]), 200, "", []), "may or may not"),
        (PrimaryResponse(iter([b"an older release"]), 403, "", []), "must run the same release"),
    ],
)
def test_other_responses(response: HttpResponse, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("litefs_django.node.primary", lambda: None)
    with pytest.raises(Exception, match=message):
        function_caller._read("f", response)


@pytest.mark.parametrize(("subject", "named"), [(None, "shop:pay"), ("Its handler", "Its handler")])
def test_the_subject_of_an_error(monkeypatch: pytest.MonkeyPatch, subject: str | None, named: str) -> None:
    """The primary is faked, because only the message is tested."""
    monkeypatch.setattr(function_caller, "forwarding_problems", lambda settings: [])
    monkeypatch.setattr("litefs_django.forwarding.running.other_databases.track_commits", lambda: None)
    monkeypatch.setattr(function_caller, "run_steps", lambda steps, respond: HttpResponse(status=403))
    with pytest.raises(Exception, match=f"^{named} was not called"):
        function_caller.call("shop:pay", [], {}, subject=subject)


@pytest.mark.parametrize("is_reading", [False, True])
def test_a_caller_does_not_wait_for_what_its_own_query_blocks(
    monkeypatch: pytest.MonkeyPatch, is_reading: bool
) -> None:
    """The primary is faked, because only the time would show this on real nodes."""
    response = HttpResponse('{"result": 1}', content_type=function_calls.CONTENT_TYPE)
    cookie = Mock()
    monkeypatch.setattr(function_caller, "forwarding_problems", lambda settings: [])
    monkeypatch.setattr("litefs_django.forwarding.running.other_databases.track_commits", lambda: None)
    monkeypatch.setattr(function_caller, "run_steps", lambda steps, respond: response)
    monkeypatch.setattr(function_caller, "is_caller_reading", lambda: is_reading)
    monkeypatch.setattr("litefs_django.forwarding.read_your_writes.PositionCookie", cookie)
    assert function_caller.call("f", [], {}) == 1
    assert cookie.called is not is_reading
