"""Measures the round trip to each node with the hellos that the nodes exchange anyway."""

from collections import deque
from collections.abc import Mapping, Sequence

from litefs_django.cluster.raft.links.hello import Hello, HelloTimes
from litefs_django.cluster.raft.rules.layout import Layout

# The distance is the shortest of this many round trips (8 seconds), so that jitter, loss and load do not change it.
_SAMPLES = 32


class DistanceMeter:
    """The distances from node `name`. Times are seconds of the caller's clock. Only one thread may call `on_...`.

    A hello returns the time at which the last hello of each other node was sent, plus the time since it arrived. So
    no node compares its clock with another one.
    """

    def __init__(self, name: str) -> None:
        self.measured: dict[str, float] = {}
        self._name = name
        self._offsets: dict[str, float] = {}  # `Hello.sent` of each node, less the time of its arrival
        self._samples: dict[str, deque[float]] = {}
        # The inputs and the result are one object, because several threads ask for the layout.
        self._last_layout: tuple[object, Layout] = (None, Layout())

    def layout(self, priority: int, peers: Mapping[str, Hello], members: Sequence[str], *, is_new: bool) -> Layout:
        """Combine this node's distances and priority with those of its peers. A cluster `is_new` without any grant.

        The result is cached, so replace `peers` instead of changing it.
        """
        # Equal hellos can have other distances, so the identity of `peers` counts. The reference to `peers` keeps
        # Python from giving its id to another object.
        inputs = (id(peers), peers, self.measured, priority, members, is_new)
        last_inputs, layout = self._last_layout
        if inputs != last_inputs:
            layout = self._combine(priority, peers, members, is_new=is_new)
            self._last_layout = (inputs, layout)
        return layout

    def _combine(self, priority: int, peers: Mapping[str, Hello], members: Sequence[str], *, is_new: bool) -> Layout:
        distances = {}
        priorities = {}
        with_data = {self._name}
        for name, hello in peers.items():
            distances[name] = hello.distances
            priorities[name] = hello.priority
            # In a new cluster, LiteFS may not have reported its positions yet.
            if is_new or hello.copies is not None:
                with_data.add(name)
        distances[self._name] = self.measured
        priorities[self._name] = priority
        candidates = [name for name in members if name in with_data and priorities.get(name) != 0]
        return Layout(distances=distances, priorities=priorities, members=members, candidates=candidates)

    def echoes(self, now: float) -> dict[str, float]:
        """Return `Hello.echoes` for a hello that is sent now."""
        return {name: now + offset for name, offset in list(self._offsets.items())}

    def on_hello(self, name: str, hello: Hello | HelloTimes, now: float) -> None:
        if hello.sent is not None:
            self._offsets[name] = hello.sent - now
        echo = hello.echoes.get(self._name)
        # A clock that jumps can make the round trip negative.
        if echo is not None and echo <= now:
            self._samples.setdefault(name, deque(maxlen=_SAMPLES)).append(now - echo)
            self.measured = {**self.measured, name: round(min(self._samples[name]), 5)}

    def on_disconnect(self, name: str) -> None:
        self._offsets.pop(name, None)
        self._samples.pop(name, None)
        self.measured = {other: distance for other, distance in self.measured.items() if other != name}
