"""Runs Raft's steps when a message or a command arrives, or when a timer is due (DESIGN.md, "Steps")."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress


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
        self._loop: asyncio.AbstractEventLoop
        self._loop_thread = 0
        self._ended: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.is_in_thread = False
        self._has_missed_event = False

    async def run(self) -> None:
        """Run steps until this task is canceled. Raise the error of a step."""
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._ended = self._loop.create_future()
        self.step_now()
        try:
            await self._ended
        finally:
            self._executor.shutdown(wait=False)

    def step_soon(self) -> None:
        """Run a step after the caller has returned. Thread-safe."""
        if self._ended is None:
            return
        is_in_loop = threading.get_ident() == self._loop_thread
        call_soon = self._loop.call_soon if is_in_loop else self._loop.call_soon_threadsafe
        with suppress(RuntimeError):  # the loop is closed
            call_soon(self.step_now)

    def step_now(self) -> None:
        """Run a step now, or after the step that is running in a thread. Call this in the event loop."""
        if self._ended is None or self._ended.done():
            return
        if self.is_in_thread:
            self._has_missed_event = True
            return
        self._has_missed_event = False
        if self._may_block():
            running = self._loop.run_in_executor(self._executor, self._step)
            running.add_done_callback(lambda done: self._finish(done.result))
            self.is_in_thread = True
        else:
            self._finish(self._step)

    def _finish(self, get_pause: Callable[[], float]) -> None:
        """Schedule the next step. `get_pause` runs this step, or returns its result from the thread."""
        assert self._ended is not None
        self.is_in_thread = False
        try:
            pause = get_pause()
            self._after_step()
        except Exception as error:
            if not self._ended.done():
                self._ended.set_exception(error)
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(0 if self._has_missed_event else pause, self.step_now)
