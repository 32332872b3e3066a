"""Let other middleware clean up when ForwardRequest stops a request.

Django returns a response to middleware even after an exception, so middleware often cleans up without `finally`. If
ForwardRequest skipped the cleanup, the next request in the same thread could see the user or the tenant of this one.
"""

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.core.handlers import base
from django.core.handlers.exception import convert_exception_to_response
from django.db import connections
from django.http import HttpRequest, HttpResponse

from litefs_django.db import current_request
from litefs_django.exceptions import ForwardRequest
from litefs_django.forwarding.log import skip_logging

GetResponse = Callable[[HttpRequest], Any]


def convert_forward_requests() -> None:
    """Let Django convert ForwardRequest to a response, like other exceptions. `run_view` discards that response."""

    def convert_all_exceptions(get_response: GetResponse) -> GetResponse:
        return convert_exception_to_response(_convert(get_response))

    base.convert_exception_to_response = convert_all_exceptions  # type: ignore[attr-defined]


@cache
def stop_outer_views() -> None:
    """If ForwardRequest stops an inner request, stop the view that has built it, too: it must not use the 503.

    The visitor's own request is not affected, because it is no longer current once it has left the middleware.
    """
    get_response = base.BaseHandler.get_response
    get_response_async = base.BaseHandler.get_response_async

    @wraps(get_response)
    def get_or_stop(handler: base.BaseHandler, request: HttpRequest) -> Any:
        response = get_response(handler, request)
        current_request.raise_if_stopped()
        return response

    @wraps(get_response_async)
    async def aget_or_stop(handler: base.BaseHandler, request: HttpRequest) -> Any:
        response = await get_response_async(handler, request)
        current_request.raise_if_stopped()
        return response

    base.BaseHandler.get_response = get_or_stop  # type: ignore[assignment,method-assign]
    base.BaseHandler.get_response_async = aget_or_stop  # type: ignore[assignment,method-assign]


def is_forward_request(error: BaseException) -> bool:
    """Return True for ForwardRequest, even if a TaskGroup has wrapped it."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_forward_request, error.exceptions))
    return isinstance(error, ForwardRequest)


def _convert(get_response: GetResponse) -> GetResponse:
    if iscoroutinefunction(get_response):

        @wraps(get_response)
        async def ainner(request: HttpRequest) -> Any:
            try:
                return await get_response(request)
            except BaseException as error:
                if not is_forward_request(error):
                    raise
            return await sync_to_async(_roll_back_and_respond)()

        return ainner

    @wraps(get_response)
    def inner(request: HttpRequest) -> Any:
        try:
            return get_response(request)
        except BaseException as error:
            if not is_forward_request(error):
                raise
        return _roll_back_and_respond()

    return inner


def _roll_back_and_respond() -> HttpResponse:
    """Roll back the transactions of other middleware. Return a 503, because Django saves no session after an error."""
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block:
            connection.set_rollback(True)
    response = HttpResponse(status=503)
    skip_logging(response)  # it is discarded
    return response
