"""Lets the holder of the writer lock have the GIL before the thread that has just committed (../DESIGN.md, "The hold").

All writers wait for the holder, and it loses the GIL at each system call. The previous holder needs the GIL at the same
time, for the rest of its request. It can do that work during the next COMMIT, which does not need the GIL.
"""

import os
import threading
import time
from contextlib import suppress
from pathlib import Path

# Seconds from taking the lock. A holder that needs longer may be waiting for something, even for the previous holder.
_LIMIT = 0.01


class Precedence:
    """The time from taking a database's writer lock until COMMIT. Without a call of `end`, it expires."""

    def __init__(self, database: Path) -> None:
        self._deadline = time.monotonic() + _LIMIT
        # A lock in place of a threading.Event, which a signal's exception can break.
        self._ended = threading.Lock()
        self._ended.acquire()
        _current[database] = self

    def end(self) -> None:
        self._deadline = 0.0
        with suppress(RuntimeError):  # it has ended already
            self._ended.release()

    def wait(self) -> None:
        remaining = self._deadline - time.monotonic()
        if remaining > 0 and self._ended.acquire(timeout=remaining):
            # Wake the next thread that waits.
            self.end()


_current: dict[Path, Precedence] = {}
os.register_at_fork(after_in_child=_current.clear)


def give_way(database: Path) -> None:
    """Return when no thread of this process has precedence. Call this without the database's locks."""
    if precedence := _current.get(database):
        precedence.wait()
