"""The state of this node and of the cluster, as `litefs_django.status()` and `cluster_status()` return it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.databases.free_pages import Space, read_space
from litefs_django._litefs.diagnosis.results import Lease, NodeStatus
from litefs_django._litefs.diagnosis.roles import distances, role_reasons
from litefs_django._litefs.health.backup import BackupReport, backup_reports
from litefs_django._litefs.health.facts import gather_facts
from litefs_django._litefs.health.in_sync import alone_since, find_standbys, out_of_sync_times
from litefs_django._litefs.health.judge import find_problems
from litefs_django._litefs.health.rules import Problem
from litefs_django._litefs.health.supervisor_status import SupervisorStatus
from litefs_django._litefs.peers.peers import NodeReport, Peers
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.replication.unreplicated import UnreplicatedTransactions
from litefs_django._litefs.system.threads import run_in_thread


@dataclass(frozen=True, slots=True, order=True)
class Event:
    """A log line of a node's litefs_run, for example about a restart or a new primary."""

    time: datetime
    node: str
    message: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """State of all nodes. `this` is the name of the node that has asked them.

    `events` are the latest log lines, oldest first: of all nodes with Raft, otherwise only of `this`. `lease` is None
    without Raft, or if it is unknown. `unreplicated` are transactions that only `this` has, saved when it lost the
    primary role. `backups` has the state of each database's backup, without Raft only if `this` is the primary.
    `spaces` has the size of each database on `this`, and how much of it is free, by file name.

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

    @property
    def is_healthy(self) -> bool:
        return not self.problems

    @property
    def primary(self) -> NodeStatus | None:
        """The primary, or None if there is none or more than one."""
        primaries = [node for node in self.nodes if node.is_primary]
        return primaries[0] if len(primaries) == 1 else None


def cluster_status(settings: LiteFSSettings, peers: Peers | None = None) -> ClusterStatus:
    """Ask all nodes. Returns within about 5 seconds, even if some do not answer. With `peers`, SECRET is not needed."""
    facts = gather_facts(settings, peers=peers)
    lease = _as_lease(facts.lease) if facts.lease else None
    primary = facts.supervisor(lease.holder if lease else None)
    times = out_of_sync_times(facts)
    standbys = find_standbys(facts)
    far = distances(primary)
    reasons = role_reasons(primary)
    nodes = {
        report.name: replace(_node(report, facts.supervisor(report.name), times), reason=reasons.get(report.name))
        for report in facts.reports
    }
    return ClusterStatus(
        this=settings.cluster.this_name,
        nodes=tuple(
            replace(nodes.get(node.name) or _witness(node.name, lease), distance=far.get(node.name))
            for node in settings.cluster.nodes
        ),
        problems=tuple(find_problems(facts)),
        lease=lease,
        standby=next(iter(standbys), None),
        standbys=standbys,
        hands_over_in=primary.hands_over_in,
        alone_since=alone_since(facts),
        unreplicated=tuple(facts.own.unreplicated),
        backups=tuple(backup_reports(facts)),
        events=tuple(sorted(_events(facts.supervisors))),
        spaces=_spaces(settings.data_path),
    )


def _spaces(data_path: Path) -> dict[str, Space]:
    def read() -> dict[str, Space]:
        spaces = {}
        for path in sorted(data_path.glob("dbs/*")):
            if space := read_space(path):
                spaces[path.name] = space
        return spaces

    with suppress(TimeoutError, OSError):  # the disk may hang
        return run_in_thread(read).result(1.0)
    return {}


def _node(
    report: NodeReport, supervisor: SupervisorStatus, out_of_sync_times: Mapping[str, datetime | None]
) -> NodeStatus:
    info = report.info
    since = out_of_sync_times.get(report.name)
    written_at = supervisor.written_at
    role: Literal["primary", "replica"] | None = None
    if info is not None:
        role = "primary" if info.is_primary else "replica"
    return NodeStatus(
        name=report.name,
        role=role,
        error=report.error,
        primary=info.primary if info else None,
        is_candidate=info.candidate if info else None,
        cluster_id=info.cluster_id if info else None,
        lag=report.lag,
        positions=report.positions,
        free_space=supervisor.free_space,
        uptime=supervisor.uptime,
        restarts=supervisor.restarts,
        version=supervisor.version,
        written_at=None if written_at is None else datetime.fromtimestamp(written_at, UTC),
        is_in_sync=since is None if report.name in out_of_sync_times else None,
        out_of_sync_since=since,
    )


def _witness(name: str, lease: Lease | None) -> NodeStatus:
    is_reached = lease is not None and lease.voters.get(name, False)
    return NodeStatus(name=name, role="witness", error="" if is_reached else f"This node is not connected to {name}.")


def _as_lease(status: LeaseStatus) -> Lease:
    return Lease(
        holder=status.holder,
        expires_in=status.left,
        term=status.term,
        leader=status.leader,
        voters={name: name in status.reachable for name in status.members},
        votes=status.votes,
        vote_status=status.vote_status,
    )


def _events(supervisors: Mapping[str, SupervisorStatus]) -> Iterator[Event]:
    for name, answer in supervisors.items():
        for time, message in answer.events:
            yield Event(datetime.fromtimestamp(time, UTC), name, message)
