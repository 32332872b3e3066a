"""View decorators that control how LiteFSMiddleware forwards requests.

They accept sync and async view functions and class-based views: `@writes`, or `writes(view)` in urls.py.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import wraps
from inspect import iscoroutine
from typing import Any, TypeVar

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.utils.decorators import method_decorator

from litefs_django import current_request
from litefs_django.forwarding import read_or_write

View = TypeVar("View", bound=Callable[..., Any])


def writes(view: View) -> View:
    """Forward GET requests to the primary before the view runs, not when it first writes."""
    return _marked(view, read_or_write.WRITES)


def reads(view: View) -> View:
    """Run the view on replicas even for POST requests. Use it for views that only read, like a search."""
    return _marked(view, read_or_write.READS)


def handles_not_primary(view: View) -> View:
    """Raise NotPrimaryError when this function writes on a replica, instead of forwarding the request."""
    if isinstance(view, type):
        decorated: Any = method_decorator(handles_not_primary, name="dispatch")(view)
        return decorated  # type: ignore[no-any-return]
    return _with_context(view, current_request.without_forwarding)  # type: ignore[no-any-return]


def _marked(view: View, mark: str) -> View:
    # Mark a wrapper: the function itself may also be used without the mark.
    marked: Any = view if isinstance(view, type) else _with_context(view, nullcontext)
    read_or_write.mark_view(marked, mark)
    return marked  # type: ignore[no-any-return]


def _with_context(view: Any, context: Callable[[], AbstractContextManager[None]]) -> Any:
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
