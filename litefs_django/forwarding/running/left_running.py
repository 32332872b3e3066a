"""Lets a planned change of the primary wait for what a view leaves running: its response, and its threads.

These count as long as a reload of gunicorn would wait for them. So a daemon thread does not count, and neither does a
task of asyncio.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar
from functools import cache, wraps
from types import MethodType
from typing import Any

from django.http import FileResponse
from django.http.response import HttpResponseBase

from litefs_django.conf import site_conf
from litefs_django.forwarding.running import receivers
from litefs_django.ipc.unfinished_requests import Kind, RunningRequest
from litefs_django.jobs.threads import is_sites_function, job_of

# Returns the number of the view that has caused the current code. It stays set after the view, for its response.
_origin = ContextVar[Callable[[], int] | None]("litefs_django_origin", default=None)


def note_view(find_number: Callable[[], int]) -> None:
    """Count what the current context starts from now on as the work of this view."""
    _origin.set(find_number)


def count_response(response: HttpResponseBase) -> None:
    """Count the response until it is closed, if the site's code runs until then. Call this before the view's end."""
    is_produced = response.streaming and not isinstance(response, FileResponse)
    if not is_produced and not receivers.has_finish_receivers():
        return
    counted = _count(Kind.RESPONSE)
    # Middleware before ours may drop the response without closing it.
    stop_counting = weakref.finalize(response, counted.close)
    close = response.close

    def close_and_stop_counting() -> None:
        try:
            close()
        finally:
            stop_counting()

    # One of the response's closers would run too early: before request_finished.
    response.close = close_and_stop_counting  # type: ignore[method-assign]


@cache
def track_threads() -> None:
    """Count the threads that views start, and the calls that they give to pools. Python has no hook for either."""
    start = threading.Thread.start
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_and_count(thread: threading.Thread) -> None:
        if _origin.get() is None or thread.daemon or not job_of(thread):
            start(thread)
        else:
            _start_counted(thread, start)

    @wraps(submit)
    def submit_and_count(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = submit(pool, function, *args, **kwargs)
        if _origin.get() is not None and is_sites_function(function):
            counted = _count(Kind.THREAD)
            future.add_done_callback(lambda _: counted.close())
        return future

    threading.Thread.start = start_and_count  # type: ignore[assignment,method-assign]
    ThreadPoolExecutor.submit = submit_and_count  # type: ignore[assignment,method-assign]


def _start_counted(thread: threading.Thread, start: Callable[[threading.Thread], None]) -> None:
    counted = _count(Kind.THREAD)
    origin = _origin.get()
    run = thread.run

    def run_and_stop_counting(thread: threading.Thread) -> None:
        # The thread refers to this function, so only the garbage collector would free it.
        vars(thread).pop("run", None)
        _origin.set(origin)
        with counted:
            run()

    # Monitoring tools, which wrap it again, expect a method.
    thread.run = MethodType(run_and_stop_counting, thread)  # type: ignore[method-assign]
    try:
        start(thread)
    except BaseException:
        counted.close()
        raise


def _count(kind: Kind) -> ExitStack:
    """Count work of the current view, until the result is closed."""
    find_number = _origin.get()
    counted = ExitStack()
    if find_number is not None:
        with suppress(OSError):  # litefs_run is not running
            running = RunningRequest(site_conf.get_settings().run_path, find_number())
            counted.enter_context(closing(running))
            running.count_as(kind)
    return counted
