"""The distances between the nodes, and the best node for each role. Pure (supervisor/DESIGN.md, "Distances").

A distance is the time of a round trip, in seconds. No guarantee depends on it.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from litefs_django.conf.settings import DEFAULT_PRIORITY

# The distance from which a node is far. Smaller differences can be the load of a machine.
FAR = 0.01


def is_clearly_less(one: float, other: float, share: float = 0.75) -> bool:
    """Return True if both times are known, and `one` is less than `share` of `other` by more than the noise."""
    return one < share * other - FAR / 2 < math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The nodes that one node is connected to, and that node itself.

    - `distances`: what each node has measured, by the names of both nodes
    - `priorities`: the PRIORITY of each node
    - `members`: the names of all nodes that vote
    - `candidates`: the members that could become the primary now
    """

    distances: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    priorities: Mapping[str, int] = field(default_factory=dict)
    members: Sequence[str] = field(default_factory=list)
    candidates: Sequence[str] = field(default_factory=list)

    def distance(self, one: str, other: str, unknown: float = math.inf) -> float:
        return 0.0 if one == other else self.distances.get(one, {}).get(other, unknown)

    def priority(self, name: str) -> int:
        return self.priorities.get(name, DEFAULT_PRIORITY)

    def farthest(self, name: str) -> float:
        """Return the largest known distance from this node to a member."""
        return max((self.distance(name, other, 0.0) for other in self.members), default=0.0)

    # The standbys and the primary.

    @property
    def standby_count(self) -> int:
        """The number of standbys with which every majority of the members has a node with all writes."""
        return max(1, (len(self.members) - 1) // 2)

    def write_time(self, primary: str) -> float:
        """Return the distance from this node to the farthest standby that it would have as the primary."""
        others = [name for name in self.candidates if name != primary]
        others.sort(key=lambda name: (-self.priority(name), self.distance(primary, name)))
        standbys = others[: self.standby_count]
        return max((self.distance(primary, name) for name in standbys), default=math.inf)

    def prefers(self, name: str, other: str) -> bool:
        """Return True if the first node is clearly the better primary: by its priority, or else for faster writes."""
        if name not in self.priorities:
            return False
        if self.priority(name) != self.priority(other):
            return self.priority(name) > self.priority(other)
        return is_clearly_less(self.write_time(name), self.write_time(other), share=0.5)

    def best_primaries(self, names: Collection[str]) -> list[str]:
        """Return the best of these nodes: no other one is clearly better."""
        return [name for name in names if not any(self.prefers(other, name) for other in names)]

    # Raft's leader.

    def to_majority(self, name: str) -> float:
        """Return the distance within which a majority of the members is from this node."""
        found = sorted(self.distance(name, other) for other in self.members)
        return found[len(found) // 2] if found else math.inf

    def commit_time(self, name: str, leader: str) -> float:
        """Return the seconds that a command of this node spends on the network; 0.0 for parts that are unknown."""
        parts = self.distance(name, leader), self.to_majority(leader)
        return sum(part for part in parts if part < math.inf)
