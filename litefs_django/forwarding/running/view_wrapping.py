"""Runs synchronous and asynchronous views inside a context manager."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import wraps
from inspect import iscoroutine
from typing import Any

from asgiref.sync import iscoroutinefunction, markcoroutinefunction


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
