"""Reports a thread of the site that NotPrimaryError ends, because nothing starts it again after a failover.

threading.excepthook would show the same, but would be a patch of the standard library in each server.
"""

import os
import threading
from contextlib import suppress
from dataclasses import asdict

from litefs_django.conf import site_conf
from litefs_django.exceptions import NotPrimaryError

_JOIN_TIMEOUT = 1.0  # seconds for the thread's `finally` blocks; the error keeps its frames alive for as long
_TIMEOUT = 3.0

_errors: dict[threading.Thread, NotPrimaryError] = {}  # the last one of each thread that is being watched


def watch(error: NotPrimaryError) -> None:
    """Report to the supervisor if the error ends the current thread. Call this just before raising it."""
    thread = threading.current_thread()
    if thread is threading.main_thread() or not site_conf.is_enabled():
        return
    is_watched = thread in _errors
    _errors[thread] = error
    if not is_watched:
        try:
            threading.Thread(target=_report_death, args=[thread], daemon=True).start()
        except RuntimeError:  # the process is ending, or has too many threads
            del _errors[thread]


def _report_death(thread: threading.Thread) -> None:
    with suppress(RuntimeError, AssertionError):  # Python cannot join a thread that it has not started
        thread.join(_JOIN_TIMEOUT)
    traceback = _errors.pop(thread).__traceback__
    # A traceback begins with the frame that has caught the error.
    if traceback is not None and traceback.tb_frame.f_globals is vars(threading):
        _report(thread.name)


def _report(name: str) -> None:
    # These modules need Linux.
    from litefs_django.cluster.peers.control import ask
    from litefs_django.health.rules import Rule
    from litefs_django.system.errors import SupervisorError

    settings = site_conf.get_settings()
    message = f"The site's thread {name!r} has died, because it tried to write on a replica."
    problems = [asdict(Rule.THREAD_DIED.problem(message, settings.cluster.this_node.name))]
    process = os.getpid()
    with suppress(SupervisorError):  # Python has printed the traceback
        ask(settings.run_path, "report", timeout=_TIMEOUT, source=f"thread {process}", problems=problems, pid=process)
