"""Runs the site's receivers of request_started and request_finished only on the node that runs the view.

Django sends both signals outside of all middleware, so also for health checks, and on a node that only forwards.
"""

import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction
from django.core.signals import request_finished, request_started
from django.dispatch import Signal
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from litefs_django.db import current_request
from litefs_django.exceptions import NotPrimaryError
from litefs_django.forwarding.log import warn_rarely

Receiver = Callable[..., Any]

# A key in the environ or the scope, which is all that request_started and the middleware share.
_POSTPONED = "litefs_django.postponed"
# The receivers in these modules look after the process, such as its connections, so they always run.
_OWN = ("django.", "litefs_django.")

_skips_finish = ContextVar("litefs_django_skips_finish", default=False)
_after_finish = ContextVar[Callable[[], object] | None]("litefs_django_after_finish", default=None)


def track() -> None:
    """Take over the site's receivers of both signals, also those that are connected later."""
    _replace_receivers(request_started, _postpone)
    _replace_receivers(request_finished, _finish)


def _replace_receivers(signal: Signal, replacement: Receiver) -> None:
    """Let the signal call `replacement`, with the list of the site's receivers as the first argument."""

    def live_receivers(sender: object) -> tuple[list[Receiver], list[Receiver]]:
        # Monitoring tools patch the class.
        plain, asynchronous = type(signal)._live_receivers(signal, sender)
        own = [receiver for receiver in plain if _is_own(receiver)]
        others = [receiver for receiver in (*plain, *asynchronous) if receiver not in own]
        if not others or current_request.get() is not None:  # for a test client in a view, they are part of the view
            return plain, asynchronous
        return [*own, partial(replacement, others)], []

    signal._live_receivers = live_receivers  # type: ignore[method-assign]


def _is_own(receiver: Receiver | None) -> bool:
    return str(getattr(receiver, "__module__", "")).startswith(_OWN)


def _call(receiver: Receiver, arguments: dict[str, Any]) -> None:
    function = async_to_sync(receiver) if iscoroutinefunction(receiver) else receiver
    function(**arguments)


def _postpone(receivers: list[Receiver], /, **arguments: Any) -> None:
    variables = arguments.get("scope") or arguments.get("environ")
    if variables is not None:
        variables[_POSTPONED] = (receivers, arguments["sender"])
        return
    # The sender is no server.
    for receiver in receivers:
        _call(receiver, arguments)


def has_postponed(request: HttpRequest) -> bool:
    return _POSTPONED in getattr(request, "scope", request.META)


def run_postponed(request: HttpRequest, *, skips_writes: bool) -> None:
    """Run the receivers of request_started. With `skips_writes`, one that tries to write does not stop the request."""
    key = "scope" if hasattr(request, "scope") else "environ"
    variables = getattr(request, key)
    receivers, sender = variables[_POSTPONED]
    arguments = {"signal": request_started, "sender": sender, key: variables}
    for receiver in receivers:
        if skips_writes:
            with current_request.without_forwarding(), suppress(NotPrimaryError):
                _call(receiver, arguments)
        else:
            _call(receiver, arguments)


def has_finish_receivers() -> bool:
    """Return True if the site has a receiver of request_finished."""
    references = (entry[1] for entry in request_finished.receivers)
    return not all(_is_own(each() if isinstance(each, weakref.ref) else each) for each in references)


def after_finish(function: Callable[[], object]) -> None:
    """Call the function after the site's receivers of request_finished. Call this in a closer of the response."""
    if has_finish_receivers():
        _after_finish.set(function)
    else:
        function()


def prepare_finish(response: HttpResponseBase, *, has_run_here: bool) -> None:
    """Decide about request_finished, which names no request. Django sends it right after it has called the closers."""
    response._resource_closers.append(partial(_skips_finish.set, not has_run_here))  # type: ignore[attr-defined]


def _finish(receivers: list[Receiver], /, **arguments: Any) -> None:
    function = _after_finish.get()
    _after_finish.set(None)
    try:
        _call_at_finish(receivers, arguments)
    finally:
        if function is not None:
            function()


def _call_at_finish(receivers: list[Receiver], arguments: dict[str, Any]) -> None:
    if _skips_finish.get():
        # A thread serves one request after another, and not each response passes the middleware.
        _skips_finish.set(False)
        return
    for receiver in receivers:
        try:
            _call(receiver, arguments)
        except NotPrimaryError:
            # The visitor has the response, so the request can no longer go to the primary.
            name = getattr(receiver, "__qualname__", "A receiver")
            warn_rarely('%s cannot write in request_finished on a replica. Shorten LITEFS["READS"].', name)
