"""Threads for the WSGI worker."""

import threading
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor


class ThreadPool:
    """Starts any number of threads, but keeps few. The last one that was used is used next.

    A site keeps state in each thread, such as database connections and API clients. So a new thread is expensive.
    """

    def __init__(self, max_idle: int) -> None:
        self._max_idle = max_idle
        self._idle: list[Executor] = []

    def take(self) -> Executor:
        """Return a single thread, which the caller gives back."""
        try:
            return self._idle.pop()
        except IndexError:
            return _new_thread()

    def give_back(self, thread: Executor) -> None:
        if len(self._idle) < self._max_idle:
            self._idle.append(thread)
        else:
            thread.shutdown(wait=False)

    def run(self, work: Callable[[], object], then: Callable[[], object] | None = None) -> None:
        """Start `work`. The thread is available again when it calls `then`. Raise RuntimeError if it cannot start."""
        thread = self.take()

        def run_and_return() -> None:
            try:
                work()
            finally:
                self.give_back(thread)
                if then is not None:
                    then()

        thread.submit(run_and_return)


def _new_thread() -> Executor:
    """Return a thread that is no daemon. The threads that a view starts inherit this, and so finish at the exit."""
    thread = ThreadPoolExecutor(1)
    if threading.current_thread().daemon:
        # The executor creates its thread in the first submit(), and that thread inherits `daemon` from the caller.
        starter = threading.Thread(target=thread.submit, args=[lambda: None], daemon=False)
        starter.start()
        starter.join()
    return thread
