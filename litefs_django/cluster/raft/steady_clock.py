"""A clock without jumps, for timers that must never end early (DESIGN.md, "Clocks")."""

import threading
from collections.abc import Callable

from litefs_django.ipc.node_file import boottime_ns

# Seconds that count between two readings, at most: the smallest margin of a lease.
MAX_STEP = 0.2


class SteadyClock:
    """Follows the seconds of `source` in steps of at most MAX_STEP. Thread-safe.

    The clock loses time unless it is read more often than that. Raft's steps and the node file's heartbeats read it.
    """

    def __init__(self, source: Callable[[], float]) -> None:
        self._source = source
        self._lock = threading.Lock()
        self._last_reading = source()
        self._time = self._last_reading

    def read(self) -> float:
        with self._lock:
            reading = self._source()
            elapsed = max(0.0, reading - self._last_reading)
            self._time += min(elapsed, MAX_STEP)
            self._last_reading = reading
            return self._time


# One clock per process, because PySyncObj's clock is global, too.
steady_time = SteadyClock(lambda: boottime_ns() / 1e9).read
