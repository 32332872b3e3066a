"""A workaround for Python 3.14, which can leave a lock of prometheus_client taken. Each write would then hang.

A signal's exception can arrive after `with lock` has taken the lock, and before the block begins
(https://github.com/python/cpython/issues/148874, fixed in 3.15). Delete this module when 3.14 is no longer supported.

These locks record no owner, so only a timeout shows that one is abandoned. If a live thread holds one that long, it
loses the lock. Two threads may then write to the metrics at once, which can damage them, but no database.

tests/unit/contracts/test_packages.py fails if prometheus_client renames its locks.
"""

import sys
from contextlib import suppress
from traceback import walk_tb

_IS_AFFECTED = sys.version_info[:2] == (3, 14)
_ABANDONED = 0.2  # seconds after which a taken lock counts as abandoned


def release_abandoned_locks(error: BaseException) -> None:
    """Release the locks that this exception, from an update of a metric, may have left taken."""
    # An OSError comes from the metric's file. A signal handler can raise any other error, such as a task's timeout.
    may_be_signal = isinstance(error, TimeoutError) or not isinstance(error, OSError)
    if not (_IS_AFFECTED and may_be_signal):
        return
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_globals.get("__package__") != "prometheus_client":
            continue
        # In multiprocess mode, all values share the variable `lock`.
        lock = frame.f_locals.get("lock")
        if lock is None:
            lock = getattr(frame.f_locals.get("self"), "_lock", None)
        if lock is None:
            continue
        try:
            # Another thread may be using the lock, but only for a moment.
            lock.acquire(timeout=_ABANDONED)
        finally:
            # The lock may be free if a second signal has ended the wait.
            with suppress(RuntimeError):
                lock.release()
