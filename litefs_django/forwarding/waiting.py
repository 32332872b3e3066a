"""Limits for requests that wait for a primary: how long, and how many at once."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

# Seconds between attempts to find a primary. Each pause is longer than the last by the factor PAUSE_GROWTH.
FIRST_PAUSE = 0.02
PAUSE_GROWTH = 1.25
MAX_PAUSE = 0.25

# Seconds. Any number of requests may wait for this long, which is enough for a switchover.
GRACE = 1.0

# Seconds that a former primary has to respond to forwarded requests once another node holds the lease.
OLD_PRIMARY_TIMEOUT = 2.0

_lock = threading.Lock()
_waiting: dict[Wait, float] = {}  # time.monotonic() when the wait began


class Wait:
    """The time that one request waits for a primary. Time in which a node processes the request does not count.

    `timeout` is in seconds. `limit` is how many requests of this process may wait for longer than GRACE; None if
    waiting requests hold no thread (ASGI).
    """

    def __init__(self, timeout: float, limit: int | None) -> None:
        # Error messages of nodes that did not accept a connection, by name.
        self.unreachable: dict[str, str] = {}
        self._timeout = timeout
        self._limit = limit
        self._deadline: float | None = None
        self._next_pause = FIRST_PAUSE

    def start(self) -> None:
        """Start the timeout, unless an earlier attempt has started it."""
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout

    @property
    def left(self) -> float:
        """Return how many seconds the request may still wait."""
        return self._timeout if self._deadline is None else self._deadline - time.monotonic()

    def exclude_time_since(self, began: float) -> None:
        """Exclude the time since `began` (time.monotonic()), in which a node processed the request."""
        if self._deadline is not None:
            self._deadline += time.monotonic() - began

    def next_pause(self) -> float:
        """Return the seconds to sleep before the next attempt."""
        pause = self._next_pause
        self._next_pause = min(pause * PAUSE_GROWTH, MAX_PAUSE)
        return max(0.0, min(pause, self.left))

    def join_queue(self) -> bool:
        """Count this request as waiting until end(). Return False if `limit` others have waited longer than GRACE."""
        if self._limit is None:
            return True
        now = time.monotonic()
        waited = self._timeout - self.left
        with _lock:
            began = _waiting.setdefault(self, now - waited)
            # Only requests before this one count, so that the oldest ones keep waiting.
            latest = min(began, now - GRACE)
            ahead = [since for since in _waiting.values() if since < latest]
        return len(ahead) < self._limit

    def should_skip(self, node: str) -> bool:
        """Return True if the node is unreachable for a waiting request, and this request does not wait yet."""
        with _lock:
            return self not in _waiting and any(node in other.unreachable for other in _waiting)

    def end(self) -> None:
        """Stop counting this request as waiting: a node processes it, or it has its response."""
        with _lock:
            _waiting.pop(self, None)


class OldPrimaryTimeout:
    """Return True when called, once `has_successor` has returned True for OLD_PRIMARY_TIMEOUT seconds."""

    def __init__(self, has_successor: Callable[[], bool]) -> None:
        self._has_successor = has_successor
        self._since: float | None = None

    def __call__(self) -> bool:
        if not self._has_successor():
            self._since = None
            return False
        if self._since is None:
            self._since = time.monotonic()
        return time.monotonic() >= self._since + OLD_PRIMARY_TIMEOUT
