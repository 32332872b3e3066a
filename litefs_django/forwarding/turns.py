"""Lets the requests of a process that wait for a primary try a few at a time.

So hundreds of them cost little while there is no primary, and do not all compete for the next one's writer lock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

TURNS = 4  # requests at once
MAX_LENGTH = 5.0  # seconds after which a turn no longer counts, so that slow views cannot stop the queue

_lock = threading.Lock()
_queue: dict[Turn, None] = {}  # an ordered set
_running: dict[Turn, float] = {}  # time.monotonic() when the turn began


class Turn:
    """A place in the queue, and then the right to one attempt. `begun` is done once the request may try.

    `deadline` is the time.monotonic() after which it is the request's last attempt. `is_retry` is False for the first.
    """

    def __init__(self, deadline: float, *, is_retry: bool) -> None:
        self.deadline = deadline
        self.is_retry = is_retry
        self.begun = Future[None]()
        # Returns True once the attempt's node is no longer the primary. Connecting to a dead machine takes seconds.
        self.is_in_vain: Callable[[], bool] = lambda: False
        with _lock:
            _queue[self] = None
        advance()

    def end(self) -> None:
        """Leave the queue, or let the next request try."""
        with _lock:
            _queue.pop(self, None)
            _running.pop(self, None)
        advance()


def is_queue_long() -> bool:
    return len(_queue) > 4 * TURNS


def has_queued_retries() -> bool:
    with _lock:
        return any(turn.is_retry for turn in _queue)


def advance() -> None:
    """Begin as many turns as there is room for. Queued requests call this now and then, because turns expire."""
    now = time.monotonic()
    with _lock:
        for turn, began in list(_running.items()):
            if now > began + MAX_LENGTH or turn.is_in_vain():
                del _running[turn]
        while _queue and len(_running) < TURNS:
            turn = _next_turn(now)
            del _queue[turn]
            _running[turn] = now
            turn.begun.set_result(None)


def _next_turn(now: float) -> Turn:
    # Without a primary, a round through a long queue takes many seconds. The error page must not be that late.
    for turn in _queue:
        if turn.deadline <= now:
            return turn
    return next(iter(_queue))
