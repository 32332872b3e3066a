"""The state of one request in a worker."""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from litefs_django.server.routes import View


def _never() -> bool:
    return False


def _ignore(may_run: bool) -> None:
    pass


@dataclass(eq=False, slots=True)
class Ticket:
    """A request, from its head to the end of its response. Times are those of time.monotonic()."""

    view: View
    path: str
    waited_before: float = 0.0  # the seconds that a forwarded request has waited on the first node
    held_until: float = 0.0  # the later deadline of a request that has waited for the start of this process
    arrived: float = 0.0  # the time at which the whole request was there, and began to wait
    began: float = 0.0  # 0 until the request may run
    has_slot: bool = False
    may_run_alone: bool = False  # other requests may wait for it (pace.py)
    is_timed: bool = True  # its CPU time counts for the cost of its view
    is_upgrade: bool = False  # the site may take over the connection, as for a WebSocket under WSGI
    is_download: bool = False  # the response is larger than the socket's buffer
    decide: Callable[[bool], object] = _ignore  # starts or refuses the request (`Gate.enqueue`)
    has_left: Callable[[], bool] = _never  # returns True if the visitor has disconnected
    _clock: int | None = None  # the id of its thread's CPU clock
    _clock_at_start: float = 0.0
    # The last measurement of `measure_load`.
    _load: float | None = None
    _measured_at: float = 0.0
    _measured_cpu_time: float | None = None

    @property
    def may_run(self) -> bool:
        """True once the gate has started the request. That is so before it calls `decide`."""
        return self.began != 0

    @property
    def is_held(self) -> bool:
        return self.held_until != 0

    def run_in_this_thread(self) -> None:
        """Note that the current thread runs the request, so that other threads can measure its CPU time."""
        # Reading this clock makes Linux reschedule the thread, which has the GIL.
        if self.is_timed:
            self._clock_at_start = time.thread_time()
        self._clock = time.pthread_getcpuclockid(threading.get_ident())

    def cpu_time(self) -> float:
        """Return the seconds that its thread has computed, or 0. If it `is_timed`, they count from its start."""
        if self._clock is None:
            return 0.0
        try:
            return time.clock_gettime(self._clock) - self._clock_at_start
        except OSError:  # under ASGI, the thread can end before the request
            return 0.0

    def measure_load(self, now: float, period: float) -> float | None:
        """Return the share of a processor that its thread has used in the last whole `period`.

        Return None for two periods: the first does not count, because each request computes at its start.
        """
        seconds = now - (self._measured_at or self.began)
        if seconds < period:
            return self._load
        before = self._measured_cpu_time
        self._measured_at = now
        self._measured_cpu_time = self.cpu_time()
        if before is not None:
            self._load = (self._measured_cpu_time - before) / seconds
        return self._load
