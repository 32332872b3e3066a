"""The state of this node and of the cluster, as `litefs_django.status()` and `cluster_status()` return it."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from litefs_django.cluster.peers.peers import NodeReport, Peers
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.backup import backup_reports
from litefs_django.health.facts import gather_facts
from litefs_django.health.in_sync import alone_since, find_standbys, out_of_sync_times
from litefs_django.health.judge import find_problems
from litefs_django.health.status.cluster_results import ClusterStatus, Event
from litefs_django.health.status.results import Lease, NodeStatus
from litefs_django.health.status.roles import distances, role_reasons
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.litefs.free_pages import Space, read_space
from litefs_django.system.threads import run_in_thread

_DISK_TIMEOUT = 1.0  # seconds


def cluster_status(settings: LiteFSSettings, peers: Peers | None = None) -> ClusterStatus:
    """Ask all nodes. Returns within about 5 seconds, even if some do not answer. With `peers`, SECRET is not needed."""
    facts = gather_facts(settings, peers=peers)
    # With a fixed primary, terms and votes tell an owner nothing.
    lease = _as_lease(facts.lease) if facts.lease and not settings.has_fixed_primary else None
    primary = facts.supervisor(facts.lease.holder if facts.lease else None)
    times = out_of_sync_times(facts)
    standbys = find_standbys(facts)
    round_trips = distances(primary)
    reasons = role_reasons(primary, is_fixed=settings.has_fixed_primary)
    nodes = {
        report.name: replace(_node(report, facts.supervisor(report.name), times), reason=reasons.get(report.name))
        for report in facts.reports
    }
    listed = [
        replace(nodes.get(node.name) or _witness(node.name, lease), distance=round_trips.get(node.name))
        for node in settings.cluster.nodes
    ]
    if settings.cluster.is_listed and settings.has_fixed_primary:
        replicas = [node for node in listed if node.role and node.name != settings.cluster.primary]
        listed = [replace(node, is_candidate=False) if node in replicas else node for node in listed]
    if facts.is_own_litefs:
        listed += _heard_primary(listed[0], settings.max_lag)
    events = [
        Event(datetime.fromtimestamp(time, UTC), name, message)
        for name, supervisor in facts.supervisors.items()
        for time, message in supervisor.events
    ]
    return ClusterStatus(
        this=settings.cluster.this_name,
        nodes=tuple(listed),
        problems=tuple(find_problems(facts)),
        lease=lease,
        standby=next(iter(standbys), None),
        standbys=standbys,
        hands_over_in=primary.hands_over_in,
        alone_since=alone_since(facts),
        unreplicated=tuple(facts.own.unreplicated),
        backups=tuple(backup_reports(facts)),
        events=tuple(sorted(events)),
        unreachable=tuple(facts.unreachable),
        spaces=_spaces(settings.data_path),
    )


def _heard_primary(this: NodeStatus, max_lag: float) -> list[NodeStatus]:
    """Return the primary if this replica has recently heard from it."""
    if this.is_primary or this.primary in (None, this.name) or this.lag is None or this.lag > max_lag:
        return []
    return [NodeStatus(name=str(this.primary), role="primary")]


def _spaces(data_path: Path) -> dict[str, Space]:
    def read() -> dict[str, Space]:
        spaces = {}
        for path in sorted(data_path.glob("dbs/*")):
            if space := read_space(path):
                spaces[path.name] = space
        return spaces

    with suppress(OSError):  # also a timeout: the disk may hang
        return run_in_thread(read).result(_DISK_TIMEOUT)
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
