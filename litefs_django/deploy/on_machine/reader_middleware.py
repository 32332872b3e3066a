"""Replaces LiteFSMiddleware in the server that answers READS during a migration (../DESIGN.md, "A hold").

Any other request gets a response with the header MUST_WAIT, and runs after the migration. So does a view in READS that
tries to write.
"""

import sqlite3
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.signals import connection_created
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.utils.decorators import sync_and_async_middleware

from litefs_django import node
from litefs_django.cluster.peers.applications import MUST_WAIT
from litefs_django.conf import site_conf
from litefs_django.db import write_detection
from litefs_django.db.backends.sqlite3.error_handling import raise_for_request
from litefs_django.exceptions import NotPrimaryError
from litefs_django.forwarding import error_pages, outage, read_your_writes, routing
from litefs_django.forwarding.blocking_steps import ReadMount, Sleep, Steps
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.flow_runner import StepMiddleware
from litefs_django.forwarding.log import skip_logging
from litefs_django.forwarding.original_request import keep_original
from litefs_django.forwarding.running import receivers
from litefs_django.jobs import threads
from litefs_django.litefs.positions import Position
from litefs_django.monitoring.endpoints import find_endpoint

_PAUSE = 0.02  # seconds between two checks of a position


@sync_and_async_middleware
class ReadOnlyMiddleware(StepMiddleware):
    """Runs the views in READS, and serves static files. All other requests get a response with MUST_WAIT."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        super().__init__(get_response)
        receivers.track()
        threads.note_threads()
        connection_created.connect(_guard, dispatch_uid=__name__)
        for connection in connections.all(initialized_only=True):
            if connection.connection is not None:
                _guard(connection)

    def process_exception(self, request: HttpRequest, exception: Exception) -> None:
        if getattr(exception, "sqlite_errorcode", 0) == sqlite3.SQLITE_READONLY:  # on a copy, without Django's cursor
            exception = _as_refusal(DEFAULT_DB_ALIAS)
        super().process_exception(request, exception)

    def steps(self, request: HttpRequest) -> Steps[HttpResponseBase]:
        may_run = yield from _may_run(request)
        if not may_run:
            return _must_wait(request)
        try:
            response = yield from outage.run_read_only(request)
        except Abort:
            # A view in READS may start again.
            return _must_wait(request)
        receivers.prepare_finish(response, has_run_here=True)
        return response


def _may_run(request: HttpRequest) -> Steps[bool]:
    # Health checks must not hide that the site's server is missing.
    if find_endpoint(request) or keep_original(request).hop is not None:
        return False
    settings = site_conf.get_settings()
    route = routing.find_route(request, settings.reads, settings.writes)
    if route.may_run_on_replica:
        return (yield from _wait_for_own_writes(request))
    if route.is_write or not routing.is_static(request):
        return False
    # Caddy cannot serve those in a shared directory.
    is_file: bool = yield ReadMount(partial(routing.is_file, request))
    return is_file


def _must_wait(request: HttpRequest) -> HttpResponseBase:
    response = error_pages.NOT_AVAILABLE.response(request)
    response[MUST_WAIT] = "yes"
    skip_logging(response)  # the request runs later
    receivers.prepare_finish(response, has_run_here=False)
    return response


def _wait_for_own_writes(request: HttpRequest) -> Steps[bool]:
    """Wait until the databases here have what the client has written. Return False after the timeout."""
    settings = site_conf.get_settings()
    written = read_your_writes.read_positions(request)
    deadline = time.monotonic() + settings.read_your_writes_timeout
    for alias in written.keys() & {database.alias for database in settings.all_databases}:
        read_txid = ReadMount(partial(_txid, alias))
        while (yield read_txid) < written[alias]:
            if time.monotonic() >= deadline:
                return False
            yield Sleep(_PAUSE)
    return True


def _txid(alias: str) -> int:
    copy = site_conf.databases().get(alias, {}).get("LITEFS_COPY")
    position = _position_of(copy) if copy else node.position(alias)
    return position.txid if position else 0


@cache
def _position_of(copy: Path) -> Position:
    return Position.parse(Path(f"{copy}-pos").read_text())


def _guard(connection: Any, **kwargs: Any) -> None:
    """Make a connection refuse writes. This runs after the site's own receivers of connection_created."""
    if connection.settings_dict.get("LITEFS_COPY"):
        # A write to the copy would be lost. With this PRAGMA, BEGIN IMMEDIATE fails, too.
        connection.connection.execute("PRAGMA query_only = ON")
        connection.transaction_mode = None
    connection.litefs_prepared = connection.connection
    write_detection.find_writing_functions(connection)
    if _refuse_write not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _refuse_write)


def _refuse_write(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    connection = context["connection"]
    # The statements that set up a new connection must pass. A connection on LiteFS is used again, so it has its own
    # record of that.
    setup = getattr(connection.connection, "setup", None)
    is_prepared = setup.is_complete if setup else connection.connection is connection.litefs_prepared
    if not is_prepared or not write_detection.may_write(connection, sql):
        return execute(sql, params, many, context)
    raise_for_request(_as_refusal(connection.alias), connection.alias, str(sql))
    return None


def _as_refusal(alias: str) -> NotPrimaryError:
    message = f"Database {alias!r} cannot be written during a migration."
    return NotPrimaryError(message, alias, site_conf.get_settings().cluster.this_node, None)
