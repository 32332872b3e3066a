"""The base of the supervisor's threads that check something regularly."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from litefs_django.health.deploy_commands import RESTART, with_command
from litefs_django.health.rules import Problem, Rule
from litefs_django.system.threads import Loop, failing_loops

logger = logging.getLogger(__name__)


_IDLE_INTERVAL = 60.0  # seconds

_running: dict[Watch, Loop] = {}  # the watches between `start` and `stop`


class Watch(ABC):
    """Calls `check` in a thread named `name`, with pauses of `interval` seconds, from `start` until `stop`.

    The thread logs an error in `check` and continues. If it dies nevertheless, `restart_dead_watches` replaces it.
    """

    name: str
    interval = 1.0
    _loop: Loop  # created by `start`, so `wake` and `stop` work only after that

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
        """Begin no further check. Wait up to `timeout` seconds for the current one. `check` may call `stop()`."""
        loop = _running.pop(self, self._loop)
        loop.stop()
        if timeout != 0:  # a thread cannot join itself, not even for 0 s
            loop.join(timeout)


@dataclass(slots=True)
class _Question[T]:
    """An occasion for a probe's calls, and the last result that a call for it has returned."""

    occasion: object
    result: T | None = None


class Probe[T](Watch):
    """Repeats a call that may block, while another thread needs its result. `on_result` is called when that changes."""

    def __init__(
        self, name: str, ask: Callable[[], T], on_result: Callable[[], None] = lambda: None, interval: float = 1.0
    ) -> None:
        self.name = name
        self.interval = interval
        self._ask = ask
        self._on_result = on_result
        self._question: _Question[T] = _Question(occasion=None)

    def set_occasion(self, occasion: object) -> None:
        """Set the reason for the calls. A new value discards the result, and a false one ends the calls."""
        if occasion != self._question.occasion:
            self._question = _Question(occasion)
            self.wake()

    @property
    def result(self) -> T | None:
        """The last result for the current occasion, or None."""
        return self._question.result

    def check(self) -> None:
        # The occasion may change during the call. The late result then goes to the old object, which nobody reads.
        question = self._question
        self._loop.interval = self.interval if question.occasion else _IDLE_INTERVAL
        if not question.occasion:
            return
        result = self._ask()
        if result != question.result:
            question.result = result
            self._on_result()


@dataclass(frozen=True, slots=True)
class LiteFSFault:
    """A watch's reason to restart LiteFS. It ends with the `generation` of the mount (node_file.py) that had it."""

    reason: str = ""
    generation: int = 0

    def reason_in(self, generation: int) -> str:
        return self.reason if generation == self.generation else ""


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
