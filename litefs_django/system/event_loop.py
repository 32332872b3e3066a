"""Additions to asyncio's event loop: background tasks, calls from other threads, and a stream that wakes no task."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

_TASK_FAILED = "A background task has failed"


class BackgroundTasks(set["asyncio.Task[Any]"]):
    """The running tasks. The event loop itself has only weak references to them."""

    def start(self, work: Coroutine[Any, Any, Any], *, is_vital: bool = True) -> asyncio.Task[Any]:
        """Start a task. Its error is passed to the callback of `on_task_error`, or only logged if not `is_vital`."""

        def end(task: asyncio.Task[Any]) -> None:
            self.discard(task)
            if task.cancelled():
                return
            error = task.exception()
            if error is not None:
                context = {"message": _TASK_FAILED, "exception": error, "is_vital": is_vital}
                task.get_loop().call_exception_handler(context)

        task = asyncio.get_running_loop().create_task(work)
        self.add(task)
        task.add_done_callback(end)
        return task


def on_task_error(callback: Callable[[BaseException], None]) -> None:
    """Call `callback` with the error of each vital task or scheduled call of the running loop. Log other errors."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # asyncio adds "handle" to the error of a scheduled call.
        is_vital = context.get("is_vital", "handle" in context)
        if is_vital and "exception" in context:
            callback(context["exception"])
        else:
            loop.default_exception_handler(context)

    asyncio.get_running_loop().set_exception_handler(handle)


def call_in_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedule a call from any thread. Drop it if the loop is closed, as it is while the process ends."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(callback)


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Return once the event is set, or after `timeout` seconds."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


class Reader(asyncio.StreamReader):
    """Offers arriving data to `take`. Once that returns False, the data and all after it go into the buffer."""

    take: Callable[[bytes], bool] | None = None

    def feed_data(self, data: Any) -> None:
        if self.take is not None:
            was_taken = self.take(bytes(data))
            if was_taken:
                return
            self.take = None
        super().feed_data(data)
