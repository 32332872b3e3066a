"""A limit for work that Raft's steps repeat."""

from __future__ import annotations

from time import monotonic

from litefs_django._litefs.raft.rules.timing import RETRY


class Throttle:
    """Allows one attempt per `interval` seconds. Any message can cause a step, which is too often for a retry."""

    def __init__(self, interval: float = RETRY) -> None:
        self._interval = interval
        self._next_attempt = 0.0

    def take_turn(self) -> bool:
        """Count an attempt, and return True. Return False instead if the last one was too recent."""
        now = monotonic()
        if now < self._next_attempt:
            return False
        self._next_attempt = now + self._interval
        return True
