"""Lets a planned change of the primary wait for what a view leaves running: its response, and its threads.

These count as long as a reload of gunicorn would wait for them. So a daemon thread does not count, and neither does a
task of asyncio.
"""

import os
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from contextvars import ContextVar
from functools import cache, lru_cache, partial, wraps
from types import MethodType
from typing import Any

from django.http import FileResponse
from django.http.response import HttpResponseBase

from litefs_django.conf import site_conf
from litefs_django.forwarding.running import receivers
from litefs_django.forwarding.url_search import find_pattern
from litefs_django.ipc.unfinished_requests import Kind, WorkOfProcess, number_view
from litefs_django.jobs.threads import is_sites_function, job_of

# The method and the path of the request that has caused the current code. It stays set for the view's response.
_origin = ContextVar[tuple[str, str] | None]("litefs_django_origin", default=None)

_work = WorkOfProcess()
os.register_at_fork(after_in_child=_work.forget)


def note_view(method: str, path: str) -> None:
    """Count what the current context starts from now on as the work of this request's view."""
    _origin.set((method, path))


@lru_cache(maxsize=64)
def find_view(method: str, path: str) -> int:
    """Return the same number for all requests with this method and view. Run no code of the site."""
    found = None
    with suppress(Exception):  # the URLs are not imported, or a pattern is invalid
        found = find_pattern(path)
    # Only a middleware may know the view, and such requests must not all wait for each other.
    return number_view(f"{method} {path if found is None else found[0]}")


def count_response(response: HttpResponseBase, *, is_write: bool) -> None:
    """Count the response until it is closed, if the site's code runs until then. Call this before the view's end."""
    is_produced = response.streaming and not isinstance(response, FileResponse)
    if is_produced or receivers.has_finish_receivers():
        counted = _count(Kind.FORM_STREAM if is_produced and is_write else Kind.RESPONSE)
        # Middleware before ours may drop the response without closing it.
        stop_counting = weakref.finalize(response, counted.close)
        response._resource_closers.append(partial(receivers.after_finish, stop_counting))  # type: ignore[attr-defined]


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
    origin = _origin.get()
    counted = ExitStack()
    if origin is not None:
        with suppress(OSError):  # litefs_run is not running
            counted.callback(_work.add(site_conf.get_settings().run_path, kind, find_view(*origin)))
    return counted
