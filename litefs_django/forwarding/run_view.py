"""Running the other middleware and the view on this node."""

from __future__ import annotations

import time

from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django import current_request
from litefs_django.current_request import RequestState
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.forwarding import error_pages
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.other_middleware import is_forward_request
from litefs_django.forwarding.steps import ReadMount, RunSync, RunView, Sleep, Steps
from litefs_django.forwarding.transport import close_resources
from litefs_django.forwarding.waiting import Wait


def run_view(
    request: HttpRequest, wait: Wait, *, is_write: bool, skips_cache_writes: bool
) -> Steps[tuple[HttpResponseBase | None, RequestState]]:
    """Return the project's response, and what the request did to the databases.

    The response is None if this node could not execute a statement: the request then has to run on the primary, or
    again on this node.
    """
    read_only_request = None if is_write else request
    with current_request.track_request(read_only_request, skips_cache_writes=skips_cache_writes) as state:
        try:
            response = yield from _run(request, wait, state)
        finally:
            if state.unknown is not None:
                # Django's default LOGGING sends errors only by mail to ADMINS.
                logger.error("%s: %s", describe(request), state.unknown)
        if state.unknown is not None and (state.stopped_by is not None or response.status_code == 400):
            # Django's sessions turn the exception into a 400.
            raise state.unknown
        if state.reads and state.stopped_by is None and state.unknown is None:
            yield from _wait_for_standby(request, response, state)
    if state.stopped_by is None:
        return response, state
    yield RunSync(_discard_connections)
    return None, state


def _run(request: HttpRequest, wait: Wait, state: RequestState) -> Steps[HttpResponseBase]:
    began = time.monotonic()
    try:
        response: HttpResponseBase = yield RunView(request)
        if state.stopped_by is None and state.has_hooks:
            yield RunSync(state.run_hooks)
    except BaseException as error:
        if not is_forward_request(error):
            raise
        return HttpResponse()
    finally:
        wait.exclude_time_since(began)
    if state.stopped_by is not None:
        # `other_middleware` or the project caught ForwardRequest, so this response is never sent.
        close_resources(response)
    return response


def _wait_for_standby(request: HttpRequest, response: HttpResponseBase, state: RequestState) -> Steps[None]:
    """Hold the response until the standby has each transaction that the view may have read. Raise Abort.

    A view that finds the row of an earlier request answers "saved", too.
    """
    from litefs_django.db.backends.sqlite3 import standby  # only on Linux

    try:
        for reads in list(state.reads.values()):
            pauses = standby.pauses(reads.database_file)
            while reads.must_wait and not (yield ReadMount(reads.are_received)):
                yield Sleep(next(pauses))
    except BaseException as error:
        close_resources(response)
        if not isinstance(error, standby.NotReceived):
            raise
        logger.warning("%s may have read a transaction that can be lost: %s", describe(request), error)
        raise Abort(error_pages.UNKNOWN if state.has_written else error_pages.NOT_AVAILABLE) from None


def _discard_connections() -> None:
    """Close connections with unfinished transactions, which the thread's next request must not inherit."""
    for connection in connections.all(initialized_only=True):
        if isinstance(connection, DatabaseWrapper):
            connection.discard()
