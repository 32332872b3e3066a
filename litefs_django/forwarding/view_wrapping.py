"""Runs synchronous and asynchronous views inside a context manager."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache, wraps
from inspect import iscoroutine
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.core.handlers.base import BaseHandler

from litefs_django.db import current_request


def with_context(view: Any, context: Callable[[], AbstractContextManager[None]]) -> Any:
    """Return a view that calls `view` inside a new `context()`."""

    async def acall(response: Any) -> Any:
        with context():
            return await response

    def call(*args: Any, **kwargs: Any) -> Any:
        with context():
            response = view(*args, **kwargs)
        # The dispatch() of async class-based views is a plain function that returns a coroutine.
        return acall(response) if iscoroutine(response) else response

    wrapper = wraps(view)(call)
    return markcoroutinefunction(wrapper) if iscoroutinefunction(view) else wrapper


@cache
def track_views() -> None:
    """Record when the view of a forwarded request runs: a middleware's write must not count as "Saved".

    Django calls no hook of ours after the last `process_view`, or before the other middleware gets the response.
    """
    make_view_atomic = BaseHandler.make_view_atomic

    @wraps(make_view_atomic)
    def make_tracked_view(handler: BaseHandler, view: Any) -> Any:
        view = make_view_atomic(handler, view)
        state = current_request.get()
        return with_context(view, state.in_view) if state is not None and state.id else view

    BaseHandler.make_view_atomic = make_tracked_view  # type: ignore[assignment,method-assign]
