"""The base of the supervisor's threads that check something regularly."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import ClassVar, Self

from litefs_django._litefs.system.threads import Loop

logger = logging.getLogger(__name__)

_running: dict[Watch, Loop] = {}


class Watch(ABC):
    """Calls `check` in a thread named `name`, with pauses of `interval` seconds, from `start` until `stop`.

    The thread logs an error in `check` and continues. If it dies nevertheless, `restart_dead_watches` replaces it.
    """

    name: ClassVar[str]
    interval = 1.0

    @abstractmethod
    def check(self) -> None:
        """Check once. May block, and may set `self._loop.interval` to change the next pauses."""

    def start(self) -> Self:
        """Raise RuntimeError if no thread can be started."""
        self._loop = Loop(self.name, self.check, self.interval)
        _running[self] = self._loop.start()
        return self

    def stop(self, timeout: float | None = 0.0) -> None:
        """Begin no further check. Wait up to `timeout` seconds for the current one."""
        loop = _running.pop(self, self._loop)
        loop.stop()
        loop.join(timeout)


def restart_dead_watches() -> None:
    """Call this regularly, in the thread that stops the watches. A dead watch would look like a healthy node."""
    for watch, loop in _running.copy().items():
        if loop.join(0):
            with suppress(RuntimeError):  # out of threads: the next call tries again
                watch.start()
                logger.error("thread %s has died, restarted it", watch.name)
