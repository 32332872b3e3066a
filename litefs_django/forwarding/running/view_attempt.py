"""Starts the later middleware and the view once on this node, and finds out what the visitor may be told.

If the request can start again, the backend stops it at a statement that cannot run here: it raises ForwardRequest, and
records that in `RequestState.stopped_by`. Only the record counts, because other code may catch the exception. Any other
view gets the database's error, as on one machine.
"""

from functools import partial

from django.db import connections
from django.http import HttpRequest, HttpResponse
from django.http.response import HttpResponseBase

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.error_handling import DiskFull, UnconfirmedRead
from litefs_django.db.current_request import RequestState
from litefs_django.forwarding import error_pages, function_calls, log
from litefs_django.forwarding.blocking_steps import RunSync, RunView, Steps
from litefs_django.forwarding.error_pages import Abort, ErrorPage
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.running import left_running, receivers
from litefs_django.forwarding.running.other_middleware import is_forward_request
from litefs_django.forwarding.wire.transport import close_resources


def run_view(state: RequestState) -> Steps[HttpResponseBase | None]:
    """Return the project's response; None if the view was stopped, and has committed nothing. Raise Abort."""
    with state.as_current():
        response = yield from _get_response(state)
        try:
            if state.stopped_by is None:
                _check_failures(response, state)
                if not state.only_reads:
                    left_running.count_response(response, is_write=state.is_write)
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
    cause = None if state.failure is None else state.failure.__cause__
    # If a form was sent twice, the change in doubt may be that of its first request.
    if isinstance(cause, UnconfirmedRead):
        return error_pages.UNKNOWN
    if state.saved_commits > 0:
        return error_pages.PARTLY_SAVED
    if isinstance(cause, DiskFull):
        return error_pages.INTERRUPTED_BY_DISK
    return error_pages.INTERRUPTED


def _discard_connections() -> None:
    """Close connections with unfinished transactions, which the thread's next request must not inherit."""
    for connection in connections.all(initialized_only=True):
        if isinstance(connection, DatabaseWrapper):
            connection.discard()
