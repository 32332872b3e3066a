"""The check for threads that the site starts while it is loaded, and so in each process of each node."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress

from django.conf import settings
from django.core.checks import CheckMessage, Warning
from django.utils.module_loading import import_string

from litefs_django.checks.base import also_check, valid_settings
from litefs_django.jobs.threads import job_of

_ID = "litefs_django.W016"
_LOAD_TIMEOUT = 30.0  # seconds
_START_TIME = 1.0  # seconds; a thread that ends sooner belongs to the start


def load_applications() -> None:
    """Start the threads of wsgi.py, asgi.py and the middleware. They run the site's jobs, so call this in isolation."""

    def load() -> None:
        for name in filter(None, (settings.WSGI_APPLICATION, getattr(settings, "ASGI_APPLICATION", None))):
            with suppress(Exception):  # the server reports it
                import_string(name)

    if _ID not in settings.SILENCED_SYSTEM_CHECKS:
        # As under runserver, the site's threads inherit `daemon`, so this process can still end.
        loader = threading.Thread(target=load, daemon=True)
        loader.start()
        loader.join(_LOAD_TIMEOUT)


@also_check("project", valid_settings, deploy=True)
def thread_warnings() -> Iterator[CheckMessage]:
    """Warn about the site's threads that outlast its start (W016)."""
    codes = {thread: code for thread in threading.enumerate() if (code := job_of(thread))}
    codes.pop(threading.current_thread(), None)
    deadline = time.monotonic() + _START_TIME
    for thread in codes:
        thread.join(max(0.0, deadline - time.monotonic()))
    if names := sorted({code for thread, code in codes.items() if thread.is_alive()}):
        yield Warning(
            f"The site starts threads that run in each process of each node: {', '.join(names)}. Their "
            "queries wait for the primary. But if they run jobs, each of its processes runs them.",
            hint='Start such a job in a management command that runs on the primary (LITEFS_DEPLOY["WORKERS"], or '
            'litefs_run --on-primary). If every process needs these threads, silence "litefs_django.W016".',
            id=_ID,
        )
