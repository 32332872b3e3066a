"""Measures on the primary how many seconds each replica is behind."""

from collections import deque
from collections.abc import Collection, Mapping
from pathlib import Path

from litefs_django.litefs.positions import Positions, has_reached
from litefs_django.litefs.transaction_files import history_contains

# Seconds between two reports of a node's positions.
INTERVAL = 1.0
# Seconds after which a connected node that lags is out of sync. A read can hold up replication for a while.
MAX_LAG = 10.0


class FollowerWatch:
    """Compares the positions that other nodes report with this primary's own. The caller provides the time.

    The own positions of the last seconds are targets. A node's lag is the age of the newest one that it has reached.
    """

    def __init__(self, data_path: Path, now: float) -> None:
        self._data_path = data_path
        self._started = now
        self._targets: deque[tuple[float, Positions]] = deque()
        self._copies: dict[str, Positions] = {}  # the last ones that are part of this primary's history
        self._reached: dict[str, float] = {}  # time of the newest target that each node has reached

    def observe(self, own: Positions, reports: Mapping[str, Positions], now: float) -> None:
        """Record this node's positions and the reported ones, by node. Blocks, unless all are equal."""
        self._targets.append((now, own))
        while self._targets[0][0] < now - MAX_LAG - INTERVAL:
            self._targets.popleft()
        for name, copies in reports.items():
            if self._is_shared(copies, own):
                self._copies[name] = copies
            else:
                self._copies.pop(name, None)
        for name, copies in self._copies.items():
            for at, target in reversed(self._targets):
                if has_reached(copies, target):
                    self._reached[name] = at
                    break

    def _is_shared(self, copies: Positions, own: Positions) -> bool:
        """Return True if all these positions are in this node's history, compared by checksum."""
        for name, position in own.items():
            if name not in copies:
                return False
            if copies[name] != position and not history_contains(self._data_path, name, copies[name]):
                return False
        return True

    @property
    def _observed_at(self) -> float:
        """The time of the newest target."""
        return self._targets[-1][0]

    def is_current(self, name: str) -> bool:
        """Return True if the node has reached the newest target."""
        return self._reached.get(name) == self._observed_at

    def lag(self, name: str) -> float:
        """Return the seconds since the newest target that the node has reached; without one, since the start."""
        return self._observed_at - self._reached.get(name, self._started)

    @property
    def age(self) -> float:
        """Seconds since this node became the primary."""
        return self._observed_at - self._started

    def common(self, names: Collection[str], settled: Positions) -> Positions:
        """Return the newest target that all these nodes have reached; `settled` if that is newer."""
        if self._reached.keys() >= set(names):
            oldest = min((self._reached[name] for name in names), default=self._observed_at)
            for at, target in reversed(self._targets):
                if at <= oldest:
                    return target if has_reached(target, settled) else settled
        return settled
