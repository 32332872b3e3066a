"""The result of `litefs_django.cluster_status()`. Unlike status.py, this module can be imported on any system."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING

from litefs_django.health.status.results import Lease, NodeStatus

if TYPE_CHECKING:
    from litefs_django.cluster.replication.unreplicated import UnreplicatedTransactions
    from litefs_django.health.backup import BackupReport
    from litefs_django.health.rules import Problem
    from litefs_django.litefs.free_pages import Space


@dataclass(frozen=True, slots=True, order=True)
class Event:
    """A log line of a node's litefs_run, for example about a restart or a new primary."""

    time: datetime
    node: str
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """State of all nodes. `this` is the name of the node that has asked them.

    `events` are the latest log lines of all nodes, oldest first. `lease` is None unless the primary is elected, or if
    it is unknown. `unreplicated` are transactions that only `this` has, saved when it lost the primary role. `backups`
    has the state of each database's backup.
    `spaces` has the size of each database on `this`, and how much of it is free, by file name.
    `unreachable` are the voters that are not connected to `this`, and whose machines do not answer at all.

    With SYNCHRONOUS_MODE, `standbys` are the nodes that receive each write before it is acknowledged, and `standby`
    is the first one. `alone_since` is the time since which the primary has been writing without one. `hands_over_in`
    has the seconds until the primary hands its role to each node that is preferred and ready.
    """

    this: str
    nodes: tuple[NodeStatus, ...]
    problems: tuple[Problem, ...]
    lease: Lease | None = None
    standby: str | None = None
    standbys: tuple[str, ...] = ()
    hands_over_in: Mapping[str, float] = field(default_factory=dict)
    alone_since: datetime | None = None
    unreplicated: tuple[UnreplicatedTransactions, ...] = ()
    backups: tuple[BackupReport, ...] = ()
    events: tuple[Event, ...] = ()
    spaces: Mapping[str, Space] = field(default_factory=dict)
    unreachable: tuple[str, ...] = ()

    @property
    def is_healthy(self) -> bool:
        return not self.problems

    @property
    def primary(self) -> NodeStatus | None:
        """The primary, or None if there is none or more than one."""
        primaries = [node for node in self.nodes if node.is_primary]
        return primaries[0] if len(primaries) == 1 else None
