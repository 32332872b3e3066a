"""Daemon threads: loops that survive their errors, and calls that may hang."""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Self

from litefs_django.system.interrupts import start_thread

logger = logging.getLogger(__name__)

_MIN_RETRY = 0.01  # seconds until a step that has failed runs again
_FAILURE_TIMEOUT = 5.0  # seconds of errors after which `failing_loops` reports a loop

# The loops whose last step has failed: since when, and the last error.
_failing: dict[Loop, tuple[float, str]] = {}
if hasattr(os, "register_at_fork"):  # Windows imports this module, too
    os.register_at_fork(after_in_child=_failing.clear)


class Loop:
    """Calls `step` in a thread until `stop`, each time after a pause of `interval` seconds, which may be changed.

    An error in a step is logged, once if it repeats, and the loop continues.
    """

    def __init__(self, name: str, step: Callable[[], object], interval: float) -> None:
        self.name = name
        self.interval = interval
        self._step = step
        self._is_stopped = False
        # Released to end a pause. Waiting for an Event would often cost more than the step itself.
        self._pause = threading.Lock()
        self._pause.acquire()
        self._thread = threading.Thread(target=self._run, name=f"litefs-{name}", daemon=True)

    def start(self) -> Self:
        """Start the thread. Raise RuntimeError if no thread can be started."""
        start_thread(self._thread)
        return self

    def wake(self) -> None:
        """End the current pause, or the next one."""
        with suppress(RuntimeError):  # it was woken already
            self._pause.release()

    def stop(self) -> None:
        """Begin no further step. Returns at once, so a step can call it."""
        self._is_stopped = True
        self.wake()

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def join(self, timeout: float | None = None) -> bool:
        """Wait until the thread has ended. Return False after `timeout` seconds."""
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while True:
            shortest_pause = _MIN_RETRY if self in _failing else 0.0
            self._pause.acquire(timeout=max(self.interval, shortest_pause))
            if self._is_stopped:
                _failing.pop(self, None)
                return
            try:
                self._step()
            except BaseException as error:
                self._record(error)
            else:
                _failing.pop(self, None)

    def _record(self, error: BaseException) -> None:
        since, previous = _failing.get(self, (time.monotonic(), ""))
        text = f"{type(error).__name__}: {error}"
        _failing[self] = (since, text)
        if text != previous:
            is_bug = not isinstance(error, OSError)
            # A log handler of the project can fail, and so can a traceback if no file descriptor is left.
            with suppress(Exception):
                logger.error("thread %s failed, retrying: %s", self.name, text, exc_info=error if is_bug else None)


def failing_loops() -> list[str]:
    """Return a sentence for each loop of this process whose steps have failed for several seconds."""
    now = time.monotonic()
    return [
        f"The thread {loop.name} has been failing for {now - since:.0f} s ({text})."
        for loop, (since, text) in _failing.copy().items()
        if now - since >= _FAILURE_TIMEOUT
    ]


def run_in_thread[T](work: Callable[[], T]) -> Future[T]:
    """Start `work`. Raise RuntimeError if no thread can be started.

    `result(timeout)` of the returned future raises TimeoutError, which is an OSError, if `work` takes longer.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # it cannot be canceled any longer

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def call_for_each[T](names: Iterable[str], function: Callable[[str], T], timeout: float) -> dict[str, T]:
    """Call `function` with all names at once. Return the results by name, without those that took over `timeout` s."""
    deadline = time.monotonic() + timeout
    futures = {name: run_in_thread(partial(function, name)) for name in names}
    results = {}
    for name, future in futures.items():
        with suppress(TimeoutError):
            results[name] = future.result(max(0.0, deadline - time.monotonic()))
    return results
