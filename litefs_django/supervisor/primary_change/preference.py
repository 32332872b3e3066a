"""Waits that keep the role from moving too often. Pure: the caller provides the time, in seconds."""

from collections import defaultdict
from collections.abc import Collection

# Seconds that a better node must have been ready, after 0, 1, 2, ... losses of the role within MEMORY.
WAITS = (10.0, 20.0, 180.0, 1800.0, 5 * 3600.0)
MEMORY = 24 * 3600.0


class Preference:
    """One node's memory of the others. A node that keeps losing the role must be stable for longer each time."""

    def __init__(self) -> None:
        self.previous: str | None = None  # the primary until `changed_at`
        self.changed_at = 0.0
        self._primary: str | None = None
        self._losses: dict[str, list[float]] = defaultdict(list)
        self._better_since: dict[str, float] = {}

    def observe_primary(self, name: str, now: float) -> None:
        if self._primary not in (None, name):
            self.count_loss(self._primary, now)
            self.previous = self._primary
            self.changed_at = now
        self._primary = name

    def count_loss(self, name: str, now: float) -> None:
        """Count that this node has lost the role, or has failed to take it."""
        losses = [*self._losses[name], now]
        self._losses[name] = losses[-len(WAITS) :]
        self._better_since.pop(name, None)

    def waits(self, better: Collection[str], now: float) -> dict[str, float]:
        """Return the seconds until each of these nodes may get the role. Pass all that are better and ready now."""
        self._better_since = {name: self._better_since.get(name, now) for name in better}
        return {name: max(0.0, since + self._wait(name, now) - now) for name, since in self._better_since.items()}

    def _wait(self, name: str, now: float) -> float:
        recent_losses = [at for at in self._losses[name] if at > now - MEMORY]
        return WAITS[min(len(recent_losses), len(WAITS) - 1)]


class HandoverPause:
    """The pause after a handover for a defect that all nodes may have: a minute, then ten times longer each time."""

    FIRST = 60.0  # seconds
    GROWTH = 10
    COOL_DOWN = 300.0  # seconds without a defect, after which the handovers are forgotten

    def __init__(self) -> None:
        self.began = 0.0
        self.until = 0.0
        self._length = 0.0
        self._last_defect = 0.0

    def observe_defect(self, now: float) -> None:
        if now > self._last_defect + self.COOL_DOWN:
            self.until = 0.0
            self._length = 0.0
        self._last_defect = now

    def count_handover(self, now: float) -> None:
        self.observe_defect(now)
        self._length = max(self.FIRST, self.GROWTH * self._length)
        self.began = now
        self.until = now + self._length
