"""Observes the threads that the site has started while it was loaded."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from django.core.checks import CheckMessage, Warning
from django.core.servers.basehttp import get_internal_wsgi_application

from litefs_django import conf
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django.checks.base import check, valid_settings

_START_TIME = 1.0  # seconds; a thread that ends sooner belongs to the start
_WITHOUT_JOBS = ("asgiref.", "concurrent.", "django.", "litefs_django.", "logging.")  # these only work for others


@check("project", valid_settings, deploy=True)
def check_threads(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    return thread_warnings()


def thread_warnings() -> Iterator[CheckMessage]:
    # On a node, an import could query a database that hangs, and litefs_check must still end.
    if not conf.is_enabled():
        with suppress(Exception):  # the server reports it
            get_internal_wsgi_application()  # wsgi.py and the middleware may start threads, too
    codes = {thread: code for thread in threading.enumerate() if (code := _code_of(thread))}
    deadline = time.monotonic() + _START_TIME
    for thread in codes:
        thread.join(max(0.0, deadline - time.monotonic()))
    if names := sorted({code for thread, code in codes.items() if thread.is_alive()}):
        yield Warning(
            f"The site starts threads that run in each process of each node: {', '.join(names)}. Their jobs run "
            "several times, and their writes fail on replicas.",
            hint='Start such a job in a management command that runs on the primary (LITEFS_DEPLOY["WORKERS"], or '
            'litefs_run --on-primary). If the threads do no jobs, silence "litefs_django.W016".',
            id="litefs_django.W016",
        )


def _code_of(thread: threading.Thread) -> str:
    """Return the dotted name of the site's function that the thread runs, or ""."""
    function = thread.function if isinstance(thread, threading.Timer) else getattr(thread, "_target", None)
    if function is None and type(thread).__module__ != "threading":
        function = type(thread)
    while isinstance(function, partial):
        function = function.func
    if function is None or thread is threading.current_thread():
        return ""
    name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', thread.name)}"
    return "" if name.startswith(_WITHOUT_JOBS) else name
