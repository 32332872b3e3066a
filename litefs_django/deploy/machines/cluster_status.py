"""The part of the JSON of litefs_status that a deploy reads. health/status/json_format.py writes it.

The deployed release answers, which may have any machine format. So each field has a default.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from litefs_django.health.rules import Problem, Rule
from litefs_django.litefs.free_pages import Space


@dataclass(frozen=True, kw_only=True)
class Node:
    name: str = ""
    answers: bool = False
    role: str | None = None
    candidate: bool | None = None  # True if it may become the primary; None if it does not answer
    in_sync: bool | None = None  # None if it is unknown
    lag: float | None = None  # None if the replica is not connected
    positions: Mapping[str, str] | None = None  # by database


@dataclass(frozen=True, kw_only=True)
class Lease:
    voters: Mapping[str, bool] = field(default_factory=dict)  # True for those that are connected
    votes: bool = False  # True if the node that has answered votes


@dataclass(frozen=True, kw_only=True)
class Backup:
    database: str = ""
    behind: float = 0.0  # seconds
    error: str | None = None


@dataclass(frozen=True, kw_only=True)
class Status:
    """The cluster as one node sees it."""

    nodes: Sequence[Node] = ()
    lease: Lease | None = None  # None unless that node runs
    unreachable: Sequence[str] = ()  # the voters whose machines do not answer that node at all
    standbys: Sequence[str] = ()
    alone_since: str | None = None  # None unless the primary saves without a standby
    problems: Sequence[Problem] = ()
    backups: Sequence[Backup] = ()
    spaces: Mapping[str, Space] = field(default_factory=dict)  # by database

    def node(self, name: str) -> Node:
        return next((node for node in self.nodes if node.name == name), Node())

    def has_lost(self, name: str) -> bool:
        """Return True if this voter is not connected, and its LiteFS does not answer either."""
        return self.lease is not None and self.lease.voters.get(name) is False and not self.node(name).answers

    def are_in_sync(self, voters: Iterable[str]) -> bool:
        """Return True if these voters are connected and follow the primary, which has a standby if it can have one."""
        nodes = [self.node(name) for name in voters]
        connected = self.lease.voters if self.lease else {}
        if not all(connected.get(node.name) for node in nodes):
            return False
        candidates = [node for node in nodes if node.candidate]
        is_refusing = any(problem.rule is Rule.WRITES_REFUSED for problem in self.problems)
        has_standby = len(candidates) < 2 or (self.alone_since is None and not is_refusing)
        replicas = [node for node in candidates if node.role == "replica"]
        return has_standby and all(node.in_sync is not False and node.lag is not None for node in replicas)


NOT_RUNNING = Status(problems=[Problem("No node is running.")])
