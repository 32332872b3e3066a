"""The path of a request through the middleware, from its arrival to its response."""

from __future__ import annotations

import time
from functools import partial

from django.db import connections
from django.http import HttpRequest, HttpResponse, HttpResponseNotFound
from django.http.response import HttpResponseBase
from django.utils.encoding import escape_uri_path

from litefs_django import conf, current_request, node
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django.current_request import RequestState, StopReason
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.error_handling import DiskFull
from litefs_django.db.backends.sqlite3.writing import standby_wait
from litefs_django.exceptions import NotPrimaryError
from litefs_django.forwarding import (
    cache_changes,
    error_pages,
    function_calls,
    long_views,
    read_or_write,
    read_your_writes,
    receiving,
    writing_views,
)
from litefs_django.forwarding.blocking_steps import ReadMount, RunInThread, RunSync, RunView, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.headers import MalformedRequest
from litefs_django.forwarding.log import describe, logger
from litefs_django.forwarding.original_request import OriginalRequest, keep_original
from litefs_django.forwarding.other_middleware import is_forward_request
from litefs_django.forwarding.read_your_writes import PositionCookie
from litefs_django.forwarding.sending import Forwarder
from litefs_django.forwarding.transport import close_resources
from litefs_django.forwarding.waiting import Wait
from litefs_django.monitoring.endpoints import find_endpoint

_logged_views: set[str] = set()


def handle(request: HttpRequest, *, holds_thread: bool) -> Steps[HttpResponseBase]:
    """Return the response to a request. `holds_thread` means that the request occupies a server thread (WSGI)."""
    endpoint = find_endpoint(request)
    if endpoint is not None:
        answer: HttpResponseBase = yield RunInThread(endpoint)
        return answer
    settings = conf.get_settings()
    original = keep_original(request)
    wait = Wait(settings.forwarding_timeout, settings.max_waiting_requests if holds_thread else None)
    try:
        response = yield from _Flow(settings, original, wait).respond()
    except Abort as abort:
        response = abort.page.response(request)
    except MalformedRequest:
        response = error_pages.MALFORMED.response(request)
    except BaseException:
        original.close()
        raise
    finally:
        wait.end()
    # A streaming response may still read the body.
    response._resource_closers.append(original.close)  # type: ignore[attr-defined]
    return response


class _Flow:
    def __init__(self, settings: LiteFSSettings, original: OriginalRequest, wait: Wait) -> None:
        self.settings = settings
        self.original = original
        self.request = original.request
        self.wait = wait
        self.forwarder = Forwarder(settings, original, wait)
        self.was_forwarded = original.hop is not None
        self.is_write = False
        self.skips_cache_writes = False
        self.has_logged_error = False

    def respond(self) -> Steps[HttpResponseBase]:
        if self.was_forwarded:
            refusal = yield from receiving.accept(self.original, self.settings)
            if refusal is not None:
                return refusal
        may_call_functions = self.was_forwarded or function_calls.is_own(self.request)
        if self.request.path_info == function_calls.PATH and not may_call_functions:
            return HttpResponseNotFound()
        self.original.read_small_body()
        self.cookie = PositionCookie(self.request, self.settings)
        is_forwarded_write = self.was_forwarded and not self.original.is_long_read
        self.is_write = is_forwarded_write or read_or_write.is_write(self.request, self.settings.writes)
        # The session is saved after the view, which must not take the writer lock for that.
        needs_primary = self.was_forwarded or self.is_write or read_or_write.saves_session(self.request)
        return (yield from self._route_write() if needs_primary else self._route_read())

    def _route_write(self) -> Steps[HttpResponseBase]:
        """Run the request on the primary. A request is forwarded only by the node that got it from the client."""
        primary = node.other_holder() or (yield ReadMount(node.primary))
        if not self.forwarder.is_this_node(primary):
            if self.was_forwarded:
                return receiving.refuse(self.original, self.settings)
            response = yield from self.forwarder.forward(primary)
            if response is not None:
                return response
            self.request = self.original.copy()  # this node has become the primary
        elif not self.original.is_small:
            yield from self.forwarder.receive_body()
        yield from self.cookie.catch_up()
        return (yield from self._run_here())

    def _route_read(self) -> Steps[HttpResponseBase]:
        """Run the request here. Try the primary first if it probably writes, takes long, or needs a missing write."""
        writing_view = writing_views.find(self.request)
        self.original.is_long_read = long_views.is_long(self.request)
        prefers_primary = (
            writing_view is not None or self.original.is_long_read or read_or_write.may_be_callback(self.request)
        )
        has_clients_writes = (yield from self.cookie.catch_up()) and (yield from self.cookie.apply_received())
        if not has_clients_writes or (prefers_primary and (yield from _is_primary_known())):
            response = yield from self.forwarder.try_once()
            if response is not None:
                if writing_view is not None:
                    has_written = read_your_writes.HEADER in response.headers
                    writing_views.record(self.request, writing_view, has_written=has_written)
                return response
            self.request = self.original.copy()
        return (yield from self._run_here())

    def _run_here(self) -> Steps[HttpResponseBase]:
        """Run the view on this node. If the database stops it, it runs again: on the primary, or else here."""
        while True:
            began = time.monotonic()
            response, state = yield from run_view(
                self.request,
                self.wait,
                is_write=self.is_write,
                skips_cache_writes=self.skips_cache_writes,
                may_have_run=self.forwarder.is_outcome_unknown,
            )
            self._remember_view(state, began)
            if response is not None:
                long_views.watch(self.request, response, began)
                yield from self.cookie.update(response, state.written, state.commits)
                return response
            self._log_reason(state)
            self._check_can_restart(state)
            if state.reason is StopReason.STALE_SNAPSHOT:
                self.is_write = True  # the next run begins with the writer lock
            elif state.reason is StopReason.CACHE and not self.is_write:
                response = yield from self._forward_or_skip_cache_writes()
            else:
                response = yield from self._run_again_on_primary(state)
            if response is not None:
                return response
            self.request = self.original.copy()

    def _forward_or_skip_cache_writes(self) -> Steps[HttpResponseBase | None]:
        """Return the primary's response, if there is one at once: a read does not wait only to fill the cache."""
        self.skips_cache_writes = True  # if the view runs here again
        is_known = yield from _is_primary_known()
        return (yield from self.forwarder.try_once()) if is_known else None

    def _run_again_on_primary(self, state: RequestState) -> Steps[HttpResponseBase | None]:
        """Forward a GET that tried to write, or another stopped request. If this node is the primary, only pause."""
        is_full = state.stopped_by is not None and isinstance(state.stopped_by.__cause__, DiskFull)
        self.forwarder.error_page = error_pages.DISK_FULL if is_full else error_pages.NOT_AVAILABLE
        if self.was_forwarded:
            return receiving.refuse(self.original, self.settings, self.forwarder.error_page)
        response = yield from self.forwarder.forward()
        if response is None:
            yield from self.forwarder.pause_or_abort()
        return response

    def _remember_view(self, state: RequestState, began: float) -> None:
        request = self.request
        match = self.request.resolver_match
        if state.reason is StopReason.LONG_READ:
            self.original.is_long_read = not self.is_write
            long_views.record(request, began)
        if match is None or self.is_write or request.method not in read_or_write.SAFE_METHODS:
            return
        if isinstance(state.stopped_by, NotPrimaryError) and state.reason is StopReason.NODE:
            writing_views.record(request, match, has_written=True)
        elif state.stopped_by is None:
            writing_views.record(request, match, has_written=False)

    def _check_can_restart(self, state: RequestState) -> None:
        """Raise Abort if running the request again, here or on the primary, could write the same data twice."""
        if state.has_written:
            raise Abort(error_pages.PARTLY_SAVED)
        if self.forwarder.is_outcome_unknown:
            raise Abort(error_pages.UNKNOWN)

    def _log_reason(self, state: RequestState) -> None:
        """Log LiteFS errors once per request, and views that write on GET once per process."""
        request = self.request
        if state.reason is not StopReason.STALE_SNAPSHOT and not isinstance(state.stopped_by, NotPrimaryError):
            if not self.has_logged_error:
                self.has_logged_error = True
                logger.warning("%s cannot run on this node: %s", describe(request), state.stopped_by)
            return
        match = request.resolver_match
        name = match.view_name or match._func_path if match else escape_uri_path(request.path_info)
        if request.method in read_or_write.SAFE_METHODS and name not in _logged_views:
            _logged_views.add(name)
            logger.info(
                "%s wrote to the database in a %s request, so the request was restarted as a write. If the view has "
                'other side effects before that, add its path to LITEFS["WRITES"] or decorate it with @writes.',
                name,
                request.method,
            )


def _is_primary_known() -> Steps[bool]:
    return (yield ReadMount(node.primary)) is not None


def run_view(
    request: HttpRequest, wait: Wait, *, is_write: bool, skips_cache_writes: bool, may_have_run: bool
) -> Steps[tuple[HttpResponseBase | None, RequestState]]:
    """Return the project's response, and what the request did to the databases.

    The response is None if this node could not execute a statement: the request then has to run on the primary, or
    again on this node.
    """
    read_only_request = None if is_write else request
    with current_request.track_request(read_only_request, skips_cache_writes=skips_cache_writes) as state:
        state.may_have_run = may_have_run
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
    if state.cache_changes and not state.has_written:
        yield RunSync(partial(cache_changes.undo, state))
    return None, state


def _run(request: HttpRequest, wait: Wait, state: RequestState) -> Steps[HttpResponseBase]:
    began = time.monotonic()
    try:
        is_call = request.path_info == function_calls.PATH
        response: HttpResponseBase = (
            yield RunSync(partial(function_calls.respond, request)) if is_call else RunView(request)
        )
        if state.stopped_by is None and state.hooks:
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
    try:
        for reads in list(state.reads.values()):
            pauses = standby_wait.pauses(reads.database_file)
            while reads.must_wait and not (yield ReadMount(reads.are_received)):
                yield Sleep(next(pauses), reads.sleep)
    except BaseException as error:
        close_resources(response)
        if not isinstance(error, standby_wait.NotOnStandby):
            raise
        logger.warning("%s may have read a transaction that can be lost: %s", describe(request), error)
        raise Abort(error_pages.UNKNOWN if state.has_written else error_pages.NOT_AVAILABLE) from None


def _discard_connections() -> None:
    """Close connections with unfinished transactions, which the thread's next request must not inherit."""
    for connection in connections.all(initialized_only=True):
        if isinstance(connection, DatabaseWrapper):
            connection.discard()
