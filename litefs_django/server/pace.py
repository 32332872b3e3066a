"""Runs quick pages one after another while they keep the process busy (DESIGN.md, "One page at a time")."""

import time

from litefs_django.server.ticket import Ticket

TURN = 0.025  # seconds without a start or an end, after which the others stop waiting

# In processors. With a lower load, requests wait for something. With a higher one, they compute without the GIL.
_MIN_LOAD = 0.6
_MAX_LOAD = 1.2

# Seconds.
_WINDOW = 0.08  # for one measurement of the load
_QUIET = 2 * _WINDOW  # a window only lasts this long if no request waits
_MIN_RETRY = 0.2  # of concurrency after `_give_up`; each call doubles it, and each busy window halves it
_MAX_RETRY = 5.0
_MAX_RUN = 2.0  # after which requests run concurrently for one window, to measure their load


class Pace:
    """While `is_on`, no request starts until the last page has ended. Concurrent threads would compete for the GIL.

    The load of the process in each window of time decides whether it is on. Not thread-safe. Times are those of
    time.monotonic().
    """

    def __init__(self) -> None:
        self.is_on = False
        self._on_until = 0.0  # the end of the current run of _MAX_RUN seconds
        self._retry = _MIN_RETRY  # the seconds for which the next `_give_up` turns it off
        self._page: Ticket | None = None  # the last one that has started, until it ends
        self._last_progress = 0.0  # the last start of a page, or end of any request
        self._window_began = 0.0
        self._window_ends = 0.0
        self._cpu_time = 0.0  # at the beginning of the window

    def note_start(self, ticket: Ticket) -> None:
        if ticket.may_run_alone:
            self._page = ticket
            self._last_progress = ticket.began

    def note_end(self, ticket: Ticket, now: float) -> None:
        self._last_progress = now
        if ticket is self._page:
            self._page = None

    def must_wait(self, now: float) -> bool:
        """Return True if no request should start now. Ask again within TURN seconds."""
        if now >= self._window_ends:
            self._judge_window(now)
        if not self.is_on or self._page is None:
            return False
        if now > self._last_progress + TURN:
            self._give_up(now)
        return self.is_on

    def _judge_window(self, now: float) -> None:
        seconds = now - self._window_began
        load = (time.process_time() - self._cpu_time) / seconds
        is_busy = _MIN_LOAD < load < _MAX_LOAD
        was_quiet = seconds > _QUIET
        if not self.is_on:
            self.is_on = is_busy
            self._on_until = now + _MAX_RUN
        elif was_quiet or now > self._on_until:
            # Waiting has not failed, so the next window may turn it on again.
            self.is_on = False
        elif not is_busy:
            self._give_up(now)  # begins a longer window
            return
        else:
            self._retry = max(self._retry / 2, _MIN_RETRY)
        self._begin_window(now, _WINDOW)

    def _give_up(self, now: float) -> None:
        """Let requests run concurrently for a while, because making them wait has not helped."""
        self.is_on = False
        self._begin_window(now, self._retry)
        self._retry = min(2 * self._retry, _MAX_RETRY)

    def _begin_window(self, now: float, seconds: float) -> None:
        self._window_began = now
        self._window_ends = now + seconds
        self._cpu_time = time.process_time()
