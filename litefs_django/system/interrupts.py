"""Cleanup that also happens if a signal handler's exception, such as a task's timeout, arrives at any point.

`finally` and `with` are not enough: the exception can arrive in the cleanup itself. Python 3.14 can also raise it after
`with lock` has taken the lock, and before the block that would release it.
"""

import threading
from collections.abc import Callable
from typing import Any


def run_with_cleanup[T](cleanup: Callable[[], object], work: Callable[..., T], *args: Any) -> T:
    """Return `work(*args)`, and then call `cleanup`. After an exception call it twice, so that one call is complete.

    So `cleanup` must be right in any state: before, in and after `work`, and after a part of itself.
    """
    try:
        try:
            return work(*args)
        finally:
            cleanup()
    except BaseException:
        cleanup()
        raise


def run_locked[T](lock: Any, work: Callable[..., T], *args: Any) -> T:
    """Return `work(*args)`, with a threading.RLock. It is never taken twice, so one release is always enough."""
    if lock._is_owned():
        return work(*args)
    try:
        with lock:
            return work(*args)
    except BaseException:
        _release(lock)
        raise


def run_if_free(lock: Any, work: Callable[[], object]) -> bool:
    """Call `work` with a threading.RLock, unless any thread, even this one, has it. Return True if `work` has run."""

    def run() -> bool:
        is_taken: bool = lock.acquire(blocking=False)
        if is_taken:
            work()
        return is_taken

    if lock._is_owned():
        return False
    return run_with_cleanup(lambda: _release(lock), run)


def start_thread(thread: threading.Thread) -> None:
    """Start a thread. After an exception, it may run or not. Raise RuntimeError if no thread can be started."""
    try:
        thread.start()
    except BaseException as error:
        # If start() has left this lock taken, no other thread could start or end.
        _release(threading._active_limbo_lock)  # type: ignore[attr-defined]
        if isinstance(error, KeyError) and error.args == (thread,) and error.__context__ is not None:
            # The thread already runs, so the cleanup in start() has failed, and hides the signal handler's exception.
            raise error.__context__ from None
        raise


def _release(lock: Any) -> None:
    if lock._is_owned():
        lock.release()
