"""Measures the round trip to each node with the hellos that the nodes exchange anyway."""

from __future__ import annotations

from collections import deque

from litefs_django._litefs.raft.links.hello import Hello

# The distance is the shortest of this many round trips (8 seconds), so that jitter, loss and load do not change it.
_SAMPLES = 32


class DistanceMeter:
    """The distances from node `name`. Times are seconds of the caller's clock. Only `measured` is thread-safe.

    A hello returns the time at which the last hello of each other node was sent, plus the time since it arrived. So
    no node compares its clock with another one.
    """

    def __init__(self, name: str) -> None:
        self.measured: dict[str, float] = {}
        self._name = name
        self._offsets: dict[str, float] = {}  # `Hello.sent` of each node, less the time of its arrival
        self._samples: dict[str, deque[float]] = {}

    def echoes(self, now: float) -> dict[str, float]:
        """Return `Hello.echoes` for a hello that is sent now."""
        return {name: now + offset for name, offset in list(self._offsets.items())}

    def on_hello(self, name: str, hello: Hello, now: float) -> None:
        if hello.sent is not None:
            self._offsets[name] = hello.sent - now
        # A clock that jumps can make it negative.
        if (echo := hello.echoes.get(self._name)) is not None and echo <= now:
            self._samples.setdefault(name, deque(maxlen=_SAMPLES)).append(now - echo)
            self.measured = {**self.measured, name: round(min(self._samples[name]), 5)}

    def on_disconnect(self, name: str) -> None:
        self._offsets.pop(name, None)
        self._samples.pop(name, None)
        self.measured = {other: distance for other, distance in self.measured.items() if other != name}
