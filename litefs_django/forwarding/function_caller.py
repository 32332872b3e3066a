"""Calls a function on the primary, for code that has no request to forward (function_calls.py)."""

import json
from collections.abc import Mapping, Sequence
from http.client import HTTPException
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.transaction import TransactionManagementError
from django.db.utils import OperationalError
from django.http.response import HttpResponseBase

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.conf.conflicts import forwarding_problems
from litefs_django.db.backends.sqlite3.reading.making_room import is_caller_reading
from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError
from litefs_django.forwarding import function_calls, read_your_writes
from litefs_django.forwarding.flow import handle
from litefs_django.forwarding.flow_runner import run_steps
from litefs_django.forwarding.running import other_databases
from litefs_django.forwarding.wire.transport import ConnectionLost, PrimaryResponse, close_resources
from litefs_django.ipc import overload


def call(
    name: str, args: Sequence[Any], kwargs: Mapping[str, Any], *, catches_up: bool = True, subject: str | None = None
) -> Any:
    """Return the result of the function, or raise its exception. Raise OperationalError if there is neither.

    With `catches_up`, wait a moment until this node has what the function has written. This module's errors call the
    function `subject`, by default its `name`.
    """
    subject = subject or name
    settings = site_conf.get_settings()
    if problems := forwarding_problems(settings):
        raise ImproperlyConfigured("\n".join(map(str, problems)))
    if any(connection.in_atomic_block for connection in connections.all(initialized_only=True)):
        raise TransactionManagementError(f"{subject} {function_calls.OUTSIDE_OF_TRANSACTION}")
    other_databases.track_commits()
    request = function_calls.as_request(name, args, kwargs)
    response = run_steps(handle(request, holds_thread=False), function_calls.respond)
    try:
        body = _read(subject, response)
    finally:
        close_resources(response)
    # Like a browser, the caller then reads what it has written. Its own unfinished query would block that.
    if catches_up and not is_caller_reading():
        request.META[read_your_writes.META_KEY] = response.get(read_your_writes.HEADER)
        run_steps(read_your_writes.PositionCookie(request, settings).catch_up(), function_calls.respond)
    # If the function has run in this process, the response has its original exception.
    error = getattr(response, "error", None)
    if error is not None:
        raise error
    return function_calls.result_of(body)


def _read(subject: str, response: HttpResponseBase) -> bytes:
    """Return the body of the function's response. Raise OperationalError for any other response."""
    status = response.status_code
    try:
        body = b"".join(response)
    except OSError, HTTPException, ConnectionLost:
        body = None
    if body is not None and response.get("Content-Type") == function_calls.CONTENT_TYPE:
        return body
    # Only this node's own 503 shows that nothing has run. One from the primary's address may come from a proxy.
    if status == 503 and body and not isinstance(response, PrimaryResponse):
        message = f"{subject} was not called, because no primary was available. {json.loads(body)['message']}"
        raise NotPrimaryError(message, DEFAULT_DB_ALIAS, site_conf.get_settings().cluster.this_node, node.primary())
    if response.has_header(overload.HEADER):
        raise OperationalError(f"{subject} was not called, because the primary is overloaded. Nothing was saved.")
    if 300 <= status < 500:
        raise OperationalError(
            f"{subject} was not called: the response has the status {status}. The primary must run the same release, "
            f"with LiteFSMiddleware, and its URL must accept {function_calls.PATH}."
        )
    raise CommitOutcomeUnknown(
        f"The primary sent no result for {subject} (status {status}). It may or may not have saved its changes.",
        DEFAULT_DB_ALIAS,
    )
