"""The wait of a planned change for views, and for what they leave running (../DESIGN.md, "Views in a switchover")."""

import math
import time
from collections.abc import Iterable
from pathlib import Path

from litefs_django.ipc import unfinished_tasks
from litefs_django.ipc.unfinished_requests import Gate, Kind, Work

# Seconds.
GRACE = 30.0  # for work that may never end; the default of gunicorn's graceful_timeout
SLOW = 1.0  # work that has run this long can hold its view back
HOLD = 45.0  # the longest hold; it leaves the other steps enough of holds.MAX_WAIT

# For how long a change waits for each kind of work.
_LIMITS = {
    Kind.WRITE: math.inf,
    Kind.THREAD: unfinished_tasks.TIMEOUT,
    # Such a stream often saves its text at its end. But it may also be a subscription, which each change would await.
    Kind.FORM_STREAM: 3 * GRACE,
    Kind.PAGE: GRACE,
    Kind.RESPONSE: GRACE,
}
_NAMES = {
    Kind.WRITE: "requests that write",
    Kind.THREAD: "the threads of views",
    Kind.FORM_STREAM: "the streams of forms",
    Kind.PAGE: "pages",
    Kind.RESPONSE: "streams",
    Kind.SOCKET: "the consumers of WebSockets",
}


class ViewWait:
    """Holds more and more requests back, until `close`. Raise OSError if the file of the locks is missing.

    No method blocks. Call the `find_` methods from the first to the last, each until it returns "". Each returns the
    name of the work that it waits for.
    """

    def __init__(self, run_path: Path) -> None:
        self.gate = Gate(run_path)
        self._began: float | None = None
        self._held_at: float | None = None
        self._closed_at: float | None = None
        self._durations: dict[int, float] = {}  # by view, the seconds of its slowest work
        self._abandoned: set[Work] = set()

    @property
    def is_late(self) -> bool:
        """True if the current step should give up. Only a write can delay it for so long."""
        if self._closed_at is not None:
            return False
        if self._held_at is not None:
            return time.monotonic() > self._held_at + HOLD + SLOW
        return time.monotonic() > self._begin() + unfinished_tasks.TIMEOUT + SLOW

    def find_earlier(self) -> str:
        """Wait for the work that was running at the first call. The site serves as usual."""
        began = self._begin()
        return _name(work for work in self._list_awaited() if work.start is None or work.start < began)

    def find_slow(self) -> str:
        """Wait for slow work, and hold back new requests for the slowest views. All other views go on."""
        now = time.monotonic()
        if self._held_at is None:
            self._held_at = now
        slow = [work for work in self._list_awaited() if self._age(work, now) > SLOW]
        if slow:
            self._hold_back_slowest(slow, now)
        if now > self._held_at + HOLD:
            self._abandoned.update(work for work in slow if work.kind is not Kind.WRITE)
        return _name(work for work in slow if work not in self._abandoned)

    def find_sockets(self) -> str:
        """Close the WebSockets, and wait for their consumers."""
        now = time.monotonic()
        if self._closed_at is None:
            self._closed_at = now
            self.gate.hold_back(Kind.SOCKET)
        deadline = self._closed_at + GRACE
        if self._held_at is not None and self._durations:
            # The requests for slow views are still waiting.
            deadline = max(min(deadline, self._held_at + HOLD), self._closed_at + SLOW)
        return _NAMES[Kind.SOCKET] if now < deadline and self.gate.has_running(Kind.SOCKET) else ""

    def find_last(self) -> str:
        """Hold all requests back, and wait for the rest. Consumers count only if they have had no time yet."""
        self.gate.hold_back(Kind.WRITE)
        self.gate.hold_back(Kind.PAGE)
        consumers = self.find_sockets()
        assert self._closed_at is not None
        if consumers and time.monotonic() < self._closed_at + SLOW:
            return consumers
        return _name(self._list_awaited())

    def name_unfinished(self) -> str:
        """Return the name of the work that still runs, even if no step waits for it any longer."""
        return _name(self.gate.list_running())

    def let_requests_through(self) -> None:
        """Undo `find_last`, until the next attempt."""
        self.gate.let_through(Kind.WRITE)
        self.gate.let_through(Kind.PAGE)

    def close(self) -> None:
        self.gate.close()

    def _hold_back_slowest(self, slow: list[Work], now: float) -> None:
        """Let only the slowest views wait. A page that has once taken a second must not wait for a long thread."""
        for work in slow:
            if work.view is not None:
                self._durations[work.view] = max(self._durations.get(work.view, 0.0), self._age(work, now))
        longest = max(self._age(work, now) for work in slow)
        for view, duration in self._durations.items():
            # If each view is let through until it takes half as long, all end within twice the longest time.
            if duration >= min(longest, GRACE) / 2:
                self.gate.hold_back_view(view)
            else:
                self.gate.let_view_through(view)

    def _begin(self) -> float:
        """Announce the change at the first call. Return the time of that."""
        if self._began is None:
            self._began = time.monotonic()
            self.gate.announce()
        return self._began

    def _list_awaited(self) -> list[Work]:
        self._begin()
        now = time.monotonic()
        running = [work for work in self.gate.list_running() if work.kind in _LIMITS]
        return [work for work in running if work not in self._abandoned and not self._is_overdue(work, now)]

    def _is_overdue(self, work: Work, now: float) -> bool:
        # A limit counts from the start of the work, so that an endless thread does not delay each change. But old work,
        # too, gets the time that a reload of gunicorn would give it.
        return self._age(work, now) > _LIMITS[work.kind] and now > self._begin() + GRACE

    def _age(self, work: Work, now: float) -> float:
        """Return the work's age in seconds. Without a known start, count from the announcement."""
        return now - (self._begin() if work.start is None else work.start)


def _name(running: Iterable[Work]) -> str:
    """Return the name of the most important kind of this work, or ""."""
    kinds = {work.kind for work in running}
    return next((name for kind, name in _NAMES.items() if kind in kinds), "")
