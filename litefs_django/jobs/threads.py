"""Lets a thread that the site starts while it loads query the databases only on the primary.

Such a *job* often sends what is due, and then records that. Each node starts it, so each would send the same mail, and
the replicas' threads would then die at their first write. So a job waits at each query until its node is the primary.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any
from weakref import WeakSet

from django.apps import apps
from django.db.backends.signals import connection_created

from litefs_django import node
from litefs_django.conf import site_conf

_SERVICES = ("asgiref.", "django.", "litefs_django.", "logging.")  # their threads work for the whole process
_INTERVAL = 0.1  # seconds between two checks of the role
_LONGEST_BLOCKAGE = 1.0  # seconds for which the loading of the site may wait for a job
# Set in a server that runs beside the node's real one: the reader of a hold, and the trial of a release.
_OTHER_SERVERS = ("LITEFS_COPY_PATH", site_conf.TRIAL)
# These commands load the site on a developer's computer, with its real database, and run for long.
_TOOLS = ("litefs_local", "litefs_deploy")

_loader: threading.Thread | None = None  # until Django has loaded the apps
_older = WeakSet[threading.Thread]()  # the threads that the site has not started
_jobs = WeakSet[threading.Thread]()


def watch_loading() -> None:
    """Take each thread that starts from now until the end of `apps.populate` for a job."""
    global _loader
    if _loader is not None or apps.ready:  # a test changes INSTALLED_APPS
        return
    if not site_conf.is_enabled_in_settings() and not _never_runs_jobs():
        return
    _loader = threading.current_thread()
    _older.update(threading.enumerate())
    connection_created.connect(_add_wrapper)
    # Django has no signal for the end of the loading (tests/unit/contracts/README.md).
    apps.ready_event = _EndOfLoading()


class _EndOfLoading(threading.Event):
    def set(self) -> None:
        global _loader
        note_threads()
        _loader = None
        super().set()


def note_threads() -> None:
    """Take the threads that have started since `watch_loading` for jobs. Call this again after the middleware."""
    # A server may load the middleware in a thread of its own.
    _older.add(threading.current_thread())
    _jobs.update(filter(_is_new_job, threading.enumerate()))
    if _jobs:
        _watch_new_threads()


@cache
def _watch_new_threads() -> None:
    """Take each thread that a job starts for a job, too: a scheduler runs its functions in a pool of threads."""
    start = threading.Thread.start

    @wraps(start)
    def start_as_job(thread: threading.Thread) -> None:
        if threading.current_thread() in _jobs and not _name_of(thread).startswith(_SERVICES):
            _jobs.add(thread)
        start(thread)

    # Python records no parent of a thread.
    threading.Thread.start = start_as_job  # type: ignore[assignment,method-assign]


def _is_new_job(thread: threading.Thread) -> bool:
    return thread not in _older and bool(job_of(thread))


def job_of(thread: threading.Thread) -> str:
    """Return the dotted name of the site's function that the thread runs, or ""."""
    name = _name_of(thread)
    # The threads of a pool wait for work forever, and may also serve views.
    return "" if name.startswith((*_SERVICES, "concurrent.")) else name


def is_sites_function(function: object) -> bool:
    """Return False for a function with which Django or this package serves requests."""
    return not _module_of(_without_arguments(function)).startswith(_SERVICES)


def _name_of(thread: threading.Thread) -> str:
    function = thread.function if isinstance(thread, threading.Timer) else getattr(thread, "_target", None)
    if function is None and type(thread).__module__ != "threading":
        function = type(thread)
    function = _without_arguments(function)
    if function is None:
        return ""
    return f"{_module_of(function)}{getattr(function, '__qualname__', thread.name)}"


def _without_arguments(function: object) -> object:
    while isinstance(function, partial):
        function = function.func
    return function


def _module_of(function: object) -> str:
    return f"{getattr(function, '__module__', '')}."


def _add_wrapper(connection: Any, **kwargs: Any) -> None:
    thread = threading.current_thread()
    is_job = thread in _jobs or (_loader is not None and _is_new_job(thread))
    is_held = is_job and (site_conf.is_enabled() or _never_runs_jobs())
    if is_held and _wait_then_execute not in connection.execute_wrappers:
        # First, because connection.execute_wrapper() removes the last one when its block ends.
        connection.execute_wrappers.insert(0, _wait_then_execute)


def _wait_then_execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    # A transaction must end, or its locks would block the node.
    if not context["connection"].in_atomic_block and threading.current_thread() not in _older:
        _wait_for_role()
    return execute(sql, params, many, context)


def _never_runs_jobs() -> bool:
    is_tool = len(sys.argv) > 1 and sys.argv[1] in _TOOLS
    return is_tool or any(name in os.environ for name in _OTHER_SERVERS)


def _wait_for_role() -> None:
    """Return once this node is the primary, or once the site cannot finish loading without this thread."""
    loader_ran_at = time.monotonic()
    while _never_runs_jobs() or not node.is_primary():
        # The main thread still counts as alive while it waits for the threads of a pool.
        if threading._SHUTTING_DOWN:  # type: ignore[attr-defined]
            # The process would wait for this thread forever. This exception ends a thread silently.
            raise SystemExit
        if not _is_loader_waiting():
            loader_ran_at = time.monotonic()
        elif time.monotonic() > loader_ran_at + _LONGEST_BLOCKAGE:
            # The loading waits for this thread, so do not treat the thread as a job.
            _older.add(threading.current_thread())
            return
        time.sleep(_INTERVAL)


def _is_loader_waiting() -> bool:
    """Return True if the loading thread waits for another one, as in Thread.join() or Queue.get()."""
    loader = _loader
    frame = None if loader is None else sys._current_frames().get(loader.ident or 0)
    return frame is not None and frame.f_globals is vars(threading)
