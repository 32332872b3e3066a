"""Ends the streamed responses of a primary that is gone. A machine that loses power closes no connection.

One thread watches all streams of the process, so a stream that waits for hours costs no wake-ups of its own.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakMethod

from litefs_django.system.threads import Loop

_INTERVAL = 0.25  # seconds between two calls of each check


class _Watch:
    def __init__(self) -> None:
        # A response that is dropped without close(), as after a disconnect under ASGI, must still free its socket.
        self.checks: set[WeakMethod[Callable[[], None]]] = set()
        self._lock = threading.Lock()
        self._loop: Loop | None = None

    def start(self) -> None:
        # Without a thread, only TCP's keep-alive ends the streams, until a later stream can start one.
        with self._lock, suppress(RuntimeError):
            if self._loop is None:
                self._loop = Loop("streams", self._check_all, _INTERVAL).start()

    def _check_all(self) -> None:
        for reference in self.checks.copy():
            if check := reference():
                check()


_watch = _Watch()


def _after_fork() -> None:
    # A child process has neither the thread nor the streams of its parent.
    global _watch
    _watch = _Watch()


os.register_at_fork(after_in_child=_after_fork)


def add(check: Callable[[], None]) -> None:
    """Call the method `check` regularly in another thread, until `discard`. It must not block."""
    _watch.checks.add(WeakMethod(check, _watch.checks.discard))
    _watch.start()


def discard(check: Callable[[], None]) -> None:
    _watch.checks.discard(WeakMethod(check))
