"""Runs the later middleware and the view once on this node, and cleans up if the database backend stops them.

The backend stops a view with the exception ForwardRequest, and records that in `RequestState.stopped_by`. Only the
record counts, because other code may catch the exception.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing import request_ids, standby_wait
from litefs_django.db.current_request import Marker, RequestState, StopReason
from litefs_django.exceptions import CommitOutcomeUnknown, ForwardRequest
from litefs_django.forwarding import cache_changes, error_pages, function_calls, log, receivers
from litefs_django.forwarding.blocking_steps import ReadMount, RunSync, RunView, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.other_middleware import is_forward_request
from litefs_django.forwarding.repeating import find_earlier_run
from litefs_django.forwarding.signing import Delivery, DeliveryKind
from litefs_django.forwarding.transport import close_resources
from litefs_django.forwarding.waiting import Wait


def run_view(state: RequestState, wait: Wait, delivery: Delivery | None = None) -> Steps[HttpResponseBase | None]:
    """Return the project's response. Record in `state` what the request does to the databases.

    Return None if this node could not execute a statement: the request then has to run on the primary, or again on this
    node.
    """
    request = state.request
    assert request is not None
    state.side_effects.begin_attempt()
    if delivery is not None:
        state.id = delivery.id
        state.is_repeated = delivery.kind is not DeliveryKind.FIRST
    with state.as_current():
        try:
            response = yield from _get_response(request, wait, state, delivery)
        finally:
            if state.unknown_commit_error is not None:
                # Django's default LOGGING would send the error only by mail to ADMINS.
                logger.error("%s: %s", describe(request), state.unknown_commit_error)
        if state.unknown_commit_error is not None:
            yield from _report_unknown_commit(response, state, state.unknown_commit_error)
        elif state.reads and state.stopped_by is None:
            yield from _wait_for_standby(request, response, state)
    if state.stopped_by is None:
        return response

    yield RunSync(_discard_connections)
    if state.cache_changes and not state.has_written:
        # The next attempt must not find a lock or a count that this one has left in a cache.
        yield RunSync(partial(cache_changes.undo, state))
    return None


def _report_unknown_commit(response: HttpResponseBase, state: RequestState, error: CommitOutcomeUnknown) -> Steps[None]:
    """Raise Abort or the error, unless the response can stay as it is."""
    # A later stop must not hide the error, and neither must the 400 into which Django's sessions turn it.
    is_hidden = state.stopped_by is not None or response.status_code == 400
    is_unhandled = response.status_code == 500 or function_calls.has_failed(response)
    if state.id and (is_hidden or is_unhandled):
        close_resources(response)
        yield RunSync(_discard_connections)
        raise Abort(error_pages.OPEN)
    if is_hidden:
        raise error


def _get_response(
    request: HttpRequest, wait: Wait, state: RequestState, delivery: Delivery | None
) -> Steps[HttpResponseBase]:
    """Return the response. If the view was stopped, it is only a placeholder."""
    step: RunSync | RunView
    if request.path_info == function_calls.PATH:
        step = RunSync(partial(function_calls.respond, request))
        state.is_call = True
    else:
        step = RunView(request)
    began = time.monotonic()
    try:
        if delivery is not None and state.is_repeated:
            saved: HttpResponseBase | None = yield RunSync(partial(find_earlier_run, request, delivery, state))
            if saved is not None:
                state.may_have_run = True
                return saved
        if receivers.has_postponed(request) and isinstance(step, RunView):
            yield RunSync(partial(receivers.run_postponed, request, state))
        if state.is_stopped():
            return HttpResponse()
        response = yield from _run_as_unfinished(step, state)
        if log.needs_logging(response) and state.stopped_by is None and state.unknown_commit_error is None:
            yield RunSync(partial(_log_response, request, response, state))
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


def _run_as_unfinished(step: RunSync | RunView, state: RequestState) -> Steps[HttpResponseBase]:
    """Run the view. Until its response is complete, the commits of its threads and of its stream store its id."""
    marker = Marker(state.id, state.is_repeated, is_saved=False)
    finish = partial(request_ids.unfinished.discard, marker)
    try:
        if state.id:
            request_ids.unfinished.add(marker)
        response: HttpResponseBase = yield step
    except BaseException:
        finish()
        raise
    if response.streaming:
        response._resource_closers.append(finish)  # type: ignore[attr-defined]
    else:
        finish()
    return response


def _log_response(request: HttpRequest, response: HttpResponseBase, state: RequestState) -> None:
    """Log the response while a handler's write can still send the request to the primary."""
    if state.skips_optional_writes or state.has_written:
        log.log_response_or_print(request, response)
        return
    with suppress(ForwardRequest):
        log.log_response(request, response)
    if state.stopped_by is not None:
        state.reason = StopReason.OPTIONAL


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
        if state.id:
            raise Abort(error_pages.OPEN) from None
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
