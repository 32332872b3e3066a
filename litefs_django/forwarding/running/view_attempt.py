"""Starts the later middleware and the view once on this node, and finds out what the visitor may be told.

If the request can start again, the backend stops it at a statement that cannot run here: it raises ForwardRequest, and
records that in `RequestState.stopped_by`. Only the record counts, because other code may catch the exception. Any other
view gets the database's error, as on one machine.
"""

from __future__ import annotations

from functools import partial

from django.db import OperationalError, connections
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.error_handling import DiskFull
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.db.current_request import RequestState
from litefs_django.forwarding import error_pages, function_calls, log
from litefs_django.forwarding.blocking_steps import ReadMount, RunSync, RunView, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort, ErrorPage
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.running import receivers
from litefs_django.forwarding.running.other_middleware import is_forward_request
from litefs_django.forwarding.wire.transport import close_resources


def run_view(state: RequestState) -> Steps[HttpResponseBase | None]:
    """Return the project's response; None if the view was stopped, and has committed nothing. Raise Abort."""
    with state.as_current():
        response = yield from _get_response(state)
        try:
            if state.stopped_by is None:
                _check_failures(response, state)
            if state.stopped_by is None and state.unknown_commit_error is None:
                yield from _wait_for_standby(state)
        except BaseException as error:
            close_resources(response)
            if isinstance(error, Abort):
                yield RunSync(_discard_connections)
            raise
    if state.stopped_by is None:
        return response
    close_resources(response)
    yield RunSync(_discard_connections)
    if not state.may_restart:
        logger.warning("%s does not start again: %s", describe(state.request), state.stopped_by)
        raise Abort(error_pages.UNKNOWN)
    return None


def _get_response(state: RequestState) -> Steps[HttpResponseBase]:
    """Return the response. If the view was stopped, it is only a placeholder."""
    request = state.request
    is_call = request.path_info == function_calls.PATH
    response: HttpResponseBase | None = None
    try:
        if receivers.has_postponed(request) and not is_call:
            yield RunSync(partial(receivers.run_postponed, request, skips_writes=state.skips_optional_writes))
        if is_call:
            response = yield RunSync(partial(function_calls.respond, request))
        elif state.stopped_by is None:  # a receiver may have caught ForwardRequest
            response = yield RunView(request)
    except BaseException as error:
        if not is_forward_request(error):
            raise
    return HttpResponse() if response is None else response


def log_on_replica(request: HttpRequest, response: HttpResponseBase) -> Steps[None]:
    """Log an error response, which Django would do after all middleware. A handler that writes must not fail it."""
    if log.needs_logging(response):
        yield RunSync(partial(log.log_response_or_print, request, response))


def _check_failures(response: HttpResponseBase, state: RequestState) -> None:
    """Raise Abort with a page that says what is saved, if the view has not handled the failure of this node."""
    error = state.unknown_commit_error or state.failure
    if error is None:
        return
    # Django's default LOGGING would send the error only by mail to ADMINS.
    logger.error("%s: %s", describe(state.request), error)
    # Django's sessions turn a database error into a 400.
    if response.status_code in (400, 500) or function_calls.has_failed(response):
        raise Abort(_failure_page(state))


def _failure_page(state: RequestState) -> ErrorPage:
    if state.unknown_commit_error is not None or state.may_have_run:
        return error_pages.UNKNOWN
    if state.saved_commits > 0:
        return error_pages.PARTLY_SAVED
    if state.failure is not None and isinstance(state.failure.__cause__, DiskFull):
        return error_pages.INTERRUPTED_BY_DISK
    return error_pages.INTERRUPTED


def _wait_for_standby(state: RequestState) -> Steps[None]:
    """Hold the response until the standby has each transaction that the view may have read. Raise Abort.

    The standby is the replica that must receive a write before the write counts as saved. A commit waits for that. But
    if a form is sent twice, the second request may find the row of the first, and answer "saved" without a commit.
    """
    try:
        for reads in list(state.reads.values()):
            # A page starts again, or is answered as it is. Any other response can only wait.
            reads.awaits_outcome = state.is_write or state.has_written
            pauses = standby_wait.pauses(reads.database_file)
            while reads.must_wait:
                are_received = yield ReadMount(reads.are_received)
                if are_received:
                    break
                yield Sleep(next(pauses), reads.sleep)
    except standby_wait.NotOnStandby as error:
        is_page = not state.is_write and not state.has_written
        if is_page and isinstance(error, standby_wait.NoStandby):
            # Writes are refused until a standby returns, but the site stays readable.
            return
        logger.warning("%s may have read a transaction that can be lost: %s", describe(state.request), error)
        if not state.may_restart:
            raise Abort(error_pages.UNKNOWN) from None
        state.stop(OperationalError(f"It may have read a transaction that can be lost: {error}"))


def _discard_connections() -> None:
    """Close connections with unfinished transactions, which the thread's next request must not inherit."""
    for connection in connections.all(initialized_only=True):
        if isinstance(connection, DatabaseWrapper):
            connection.discard()
