"""An event loop that does not wait. A test module uses it by importing `runner`."""

import asyncio
import selectors
from collections.abc import Iterator
from typing import Any

import pytest


class Clock(selectors.DefaultSelector):
    """A clock for the event loop that jumps to the next timer instead of waiting. It stands while threads work."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self.threads: set[asyncio.Future[Any]] = set()

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout and self.threads:
            return super().select()
        events = super().select(timeout and 0)
        if timeout and not events:
            self.now += timeout + 1e-6  # a real timer is never exactly on time
        return events


class JumpingLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.clock = Clock()
        super().__init__(self.clock)

    def time(self) -> float:
        return self.clock.now

    def run_in_executor(self, *arguments: Any) -> asyncio.Future[Any]:
        future = super().run_in_executor(*arguments)
        self.clock.threads.add(future)
        future.add_done_callback(self.clock.threads.discard)
        return future

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        await super().shutdown_default_executor()  # the clock would jump to the timeout


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=JumpingLoop) as runner:
        yield runner
