"""Runs Raft's steps when a message or a command arrives, or when a timer is due (DESIGN.md, "Steps")."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from time import monotonic

from litefs_django.cluster.raft.rules.timing import RETRY


class StepRunner:
    """Runs one step at a time: in the event loop, or in a thread if `may_block` returns True.

    `step` returns the seconds until the next one is due. `after_step` is called in the event loop.
    """

    def __init__(
        self, step: Callable[[], float], may_block: Callable[[], bool], after_step: Callable[[], None]
    ) -> None:
        self._step = step
        self._may_block = may_block
        self._after_step = after_step
        self._executor = ThreadPoolExecutor(1, "litefs-raft")
        # None before `run`. It belongs to the event loop, gets the error of a step, and is canceled with `run`.
        self._ended: asyncio.Future[None] | None = None
        self._loop_thread = 0  # the id of the event loop's thread
        self._timer: asyncio.TimerHandle | None = None  # of the next step
        self.is_in_thread = False  # True while a step runs in the thread
        self._has_missed_event = False  # True if another step was requested in that time

    async def run(self) -> None:
        """Run steps until this task is canceled. Raise the error of a step."""
        self._loop_thread = threading.get_ident()
        self._ended = asyncio.get_running_loop().create_future()
        self.step_now()
        try:
            await self._ended
        finally:
            self._executor.shutdown(wait=False)

    def step_soon(self) -> None:
        """Run a step after the caller has returned. Thread-safe. Before `run`, its first step does the work."""
        if self._ended is None:
            return
        loop = self._ended.get_loop()
        # The thread-safe call costs a system call, to wake the loop.
        is_in_loop = threading.get_ident() == self._loop_thread
        call_soon = loop.call_soon if is_in_loop else loop.call_soon_threadsafe
        with suppress(RuntimeError):  # the loop is closed
            call_soon(self.step_now)

    def step_now(self) -> None:
        """Run a step now, or after the step that is running in a thread. Call this in the event loop."""
        ended = self._ended
        if ended is None or ended.done():
            return
        if self.is_in_thread:
            self._has_missed_event = True
            return
        self._has_missed_event = False
        if self._may_block():
            running = ended.get_loop().run_in_executor(self._executor, self._step)
            running.add_done_callback(lambda done: self._finish(ended, done.result))
            self.is_in_thread = True
        else:
            self._finish(ended, self._step)

    def _finish(self, ended: asyncio.Future[None], get_pause: Callable[[], float]) -> None:
        """Schedule the next step. `get_pause` runs this step, or returns its result from the thread."""
        self.is_in_thread = False
        try:
            pause = get_pause()
            self._after_step()
        except Exception as error:
            if not ended.done():
                ended.set_exception(error)
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = ended.get_loop().call_later(0 if self._has_missed_event else pause, self.step_now)


class Throttle:
    """Allows one attempt per `interval` seconds. Any message can cause a step, which is too often for a retry."""

    def __init__(self, interval: float = RETRY) -> None:
        self._interval = interval
        self._next_attempt = 0.0

    def try_attempt(self) -> bool:
        """Count an attempt, and return True. Return False instead if the last one was too recent."""
        now = monotonic()
        if now < self._next_attempt:
            return False
        self._next_attempt = now + self._interval
        return True
