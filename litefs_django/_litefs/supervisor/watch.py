"""The base of the supervisor's threads that check something regularly."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Generic, Self, TypeVar

from litefs_django._litefs.health.deploy_commands import RESTART, with_command
from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.system.threads import Loop, failing_loops

logger = logging.getLogger(__name__)

T = TypeVar("T")

_IDLE_INTERVAL = 60.0  # seconds

_running: dict[Watch, Loop] = {}


class Watch(ABC):
    """Calls `check` in a thread named `name`, with pauses of `interval` seconds, from `start` until `stop`.

    The thread logs an error in `check` and continues. If it dies nevertheless, `restart_dead_watches` replaces it.
    """

    name: str
    interval = 1.0

    @abstractmethod
    def check(self) -> None:
        """Check once. May block, and may set `self._loop.interval` to change the next pauses."""

    def start(self) -> Self:
        """Start the thread. Raise RuntimeError if no thread can be started."""
        self._loop = Loop(self.name, self.check, self.interval)
        _running[self] = self._loop.start()
        return self

    def wake(self) -> None:
        self._loop.wake()

    def stop(self, timeout: float | None = 0.0) -> None:
        """Begin no further check. Wait up to `timeout` seconds for the current one."""
        loop = _running.pop(self, self._loop)
        loop.stop()
        loop.join(timeout)


class Probe(Watch, Generic[T]):
    """Repeats a call that may block, while another thread needs its result. `on_result` is called when that changes."""

    def __init__(
        self, name: str, ask: Callable[[], T], on_result: Callable[[], None] = lambda: None, interval: float = 1.0
    ) -> None:
        self.name = name
        self.interval = interval
        self._ask = ask
        self._on_result = on_result
        # The current occasion, and a list for its last result. Each new occasion gets a new list, so the late result
        # of an earlier call is discarded.
        self._current: tuple[object, list[T]] = (None, [])

    def set_occasion(self, occasion: object) -> None:
        """Set the reason for the calls. A new value discards the result, and a false one ends the calls."""
        last_occasion, _ = self._current
        if occasion != last_occasion:
            self._current = (occasion, [])
            self.wake()

    @property
    def result(self) -> T | None:
        """The last result for the current occasion, or None."""
        _, results = self._current
        return results[0] if results else None

    def check(self) -> None:
        occasion, results = self._current
        self._loop.interval = self.interval if occasion else _IDLE_INTERVAL
        if not occasion:
            return
        found = [self._ask()]
        if found != results:
            results[:] = found
            self._on_result()


def thread_problems() -> list[Problem]:
    fix = with_command("The log of litefs_run has the details. Restart it.", RESTART)
    return [Rule.NODE_FAULT.problem(text, fix=fix) for text in failing_loops()]


def restart_dead_watches() -> None:
    """Replace the threads that have died. Call this regularly, in the thread that stops the watches.

    A dead watch would look like a healthy node.
    """
    for watch, loop in _running.copy().items():
        if not loop.is_alive():
            try:
                watch.start()
            except RuntimeError:
                # The process is out of threads. The next call tries again.
                continue
            logger.error("thread %s has died, restarted it", watch.name)
