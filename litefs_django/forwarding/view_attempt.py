"""Runs the later middleware and the view once on this node, and cleans up if the database backend stops them.

The backend stops a view with the exception ForwardRequest, and records that in `RequestState.stopped_by`. Only the
record counts, because other code may catch the exception.
"""

from __future__ import annotations

import time
from functools import partial

from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django import current_request
from litefs_django.current_request import RequestState
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.forwarding import cache_changes, error_pages, function_calls
from litefs_django.forwarding.blocking_steps import ReadMount, RunSync, RunView, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.other_middleware import is_forward_request
from litefs_django.forwarding.transport import close_resources
from litefs_django.forwarding.waiting import Wait


def run_view(
    request: HttpRequest, wait: Wait, *, is_write: bool, skips_cache_writes: bool, may_have_run: bool
) -> Steps[tuple[HttpResponseBase | None, RequestState]]:
    """Return the project's response, and what the request did to the databases. RequestState explains the options.

    The response is None if this node could not execute a statement: the request then has to run on the primary, or
    again on this node.
    """
    read_only_request = None if is_write else request
    with current_request.track_request(read_only_request, skips_cache_writes=skips_cache_writes) as state:
        state.may_have_run = may_have_run
        try:
            response = yield from _get_response(request, wait, state)
        finally:
            if state.unknown_commit_error is not None:
                # Django's default LOGGING would send the error only by mail to ADMINS.
                logger.error("%s: %s", describe(request), state.unknown_commit_error)
        if state.unknown_commit_error is not None:
            # A commit may or may not have been saved. A later stop must not hide that, and neither must the 400 into
            # which Django's sessions turn the error.
            if state.stopped_by is not None or response.status_code == 400:
                raise state.unknown_commit_error
        elif state.reads and state.stopped_by is None:
            yield from _wait_for_standby(request, response, state)
    if state.stopped_by is None:
        return response, state

    yield RunSync(_discard_connections)
    if state.cache_changes and not state.has_written:
        # The next attempt must not find a lock or a count that this one has left in a cache.
        yield RunSync(partial(cache_changes.undo, state))
    return None, state


def _get_response(request: HttpRequest, wait: Wait, state: RequestState) -> Steps[HttpResponseBase]:
    """Return the response. If the view was stopped, it is only a placeholder."""
    step: RunSync | RunView
    if request.path_info == function_calls.PATH:
        step = RunSync(partial(function_calls.respond, request))
    else:
        step = RunView(request)
    began = time.monotonic()
    try:
        response: HttpResponseBase = yield step
        # A replica postpones on_commit() hooks until it is certain that the primary will not run them, too.
        if state.stopped_by is None and state.hooks:
            yield RunSync(state.run_hooks)
    except BaseException as error:
        if not is_forward_request(error):
            raise
        return HttpResponse()
    finally:
        # A slow view must not use up the time for finding a primary.
        wait.exclude_time_since(began)
    if state.stopped_by is not None:
        # `other_middleware` or the project caught ForwardRequest, so this response is never sent.
        close_resources(response)
    return response


def _wait_for_standby(request: HttpRequest, response: HttpResponseBase, state: RequestState) -> Steps[None]:
    """Hold the response until the standby has each transaction that the view may have read. Raise Abort.

    The standby is the replica that must receive a write before the write counts as saved. A commit waits for that. But
    if a form is sent twice, the second request may find the row of the first, and answer "saved" without a commit.
    """
    try:
        for reads in list(state.reads.values()):
            pauses = standby_wait.pauses(reads.database_file)
            while reads.must_wait:
                are_received = yield ReadMount(reads.are_received)
                if are_received:
                    break
                yield Sleep(next(pauses), reads.sleep)
    except standby_wait.NotOnStandby as error:
        close_resources(response)
        logger.warning("%s may have read a transaction that can be lost: %s", describe(request), error)
        page = error_pages.UNKNOWN if state.has_written else error_pages.NOT_AVAILABLE
        raise Abort(page) from None
    except BaseException:
        close_resources(response)
        raise


def _discard_connections() -> None:
    """Close connections with unfinished transactions, which the thread's next request must not inherit."""
    for connection in connections.all(initialized_only=True):
        if isinstance(connection, DatabaseWrapper):
            connection.discard()
