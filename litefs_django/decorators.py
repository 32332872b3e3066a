"""Decorators that control what is forwarded to the primary.

The view decorators accept sync and async functions and class-based views: `@writes`, or `writes(view)` in urls.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial, wraps
from typing import Any, ParamSpec, TypeVar

from asgiref.sync import iscoroutinefunction
from django.db import OperationalError
from django.utils.asyncio import async_unsafe
from django.utils.decorators import method_decorator

from litefs_django import conf, node
from litefs_django.db import current_request
from litefs_django.db.current_request import StopReason
from litefs_django.forwarding import function_calls, read_or_write
from litefs_django.forwarding.view_wrapping import with_context

View = TypeVar("View", bound=Callable[..., Any])
P = ParamSpec("P")
T = TypeVar("T")


def writes(view: View) -> View:
    """Forward GET requests to the primary before the view runs, not when it first writes."""
    return _marked(view, read_or_write.WRITES)


def reads(view: View) -> View:
    """Run the view on replicas even for POST requests. Use it for views that only read, like a search."""
    return _marked(view, read_or_write.READS)


def handles_not_primary(view: View) -> View:
    """Raise NotPrimaryError when this function writes on a replica, instead of forwarding the request."""
    return _in_context(view, current_request.without_forwarding)


def never_repeat(view: View) -> View:
    """Start the view at most once for each request, even if the primary fails. Use it for views that charge a card.

    After a failure, the visitor gets the page "Saved" or a 504. Like @writes, it sends each request to the primary. It
    also works below @runs_on_primary.
    """
    decorated = _in_context(view, _only_once)
    read_or_write.mark_view(decorated, read_or_write.WRITES)
    return decorated


@contextmanager
def _only_once() -> Iterator[None]:
    """Forbid a repeat of the request from here on. On a replica, stop it first, so that it is forwarded."""
    state = current_request.get()
    # The middleware does not see the mark of a method, or of a function that a view calls.
    if state is not None and not state.is_write and not state.has_written and not node.is_primary():
        raise state.stop(OperationalError("Only the primary runs a function with @never_repeat."), StopReason.NODE)
    current_request.forbid_repeat()
    yield


def runs_on_primary(function: Callable[P, T]) -> Callable[P, T]:
    """Run the function on the primary, also if a WebSocket consumer, a stream or a thread calls it on a replica.

    The arguments and the result are converted to JSON and back, on every node and in tests. Raise NotPrimaryError if
    there is no primary within FORWARDING_TIMEOUT, and CommitOutcomeUnknown or its subclass ResultLost if the primary
    fails, and the function cannot run again.
    """
    if iscoroutinefunction(function) or not function.__qualname__.isidentifier() or function.__module__ == "__main__":
        raise TypeError(
            f"@runs_on_primary needs a synchronous function at the top level of a module, not {function.__qualname__}. "
            "In async code, call it with sync_to_async()."
        )
    name = function_calls.register(function)

    @wraps(function)
    @async_unsafe(f"You cannot call {name} from an async context: use sync_to_async().")
    def call(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = function_calls.convert_arguments(name, args, kwargs)
        # In a view, a write forwards the whole request.
        state = current_request.get()
        is_in_view = state is not None and not state.is_finished
        if is_in_view or not _can_forward():
            return function_calls.run(name, args, kwargs)
        from litefs_django.forwarding import function_caller  # needs Linux

        return function_caller.call(name, args, kwargs)

    return call


def _can_forward() -> bool:
    if not conf.is_enabled() or conf.is_test_run():
        return False
    settings = conf.get_settings()
    return settings.forwarding == "forward" and settings.has_other_nodes


def _marked(view: View, mark: str) -> View:
    # Mark a wrapper: the function itself may also be used without the mark.
    marked: Any = view if isinstance(view, type) else with_context(view, nullcontext)
    read_or_write.mark_view(marked, mark)
    return marked  # type: ignore[no-any-return]


def _in_context(view: View, context: Callable[[], AbstractContextManager[None]]) -> View:
    decorate: Any = partial(with_context, context=context)
    if isinstance(view, type):
        decorate = method_decorator(decorate, name="dispatch")
    return decorate(view)  # type: ignore[no-any-return]
