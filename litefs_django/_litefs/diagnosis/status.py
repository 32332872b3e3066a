"""The state of this node and of the cluster, as `litefs_django.status()` and `cluster_status()` return it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.diagnosis.backup_report import BackupReport, backup_problems, backup_reports
from litefs_django._litefs.diagnosis.in_sync_report import (
    alone_since,
    find_standbys,
    in_sync_problems,
    out_of_sync_times,
)
from litefs_django._litefs.diagnosis.problems import cluster_problems, member_problems
from litefs_django._litefs.diagnosis.results import Lease, NodeStatus, Problem
from litefs_django._litefs.diagnosis.role_report import distances, role_reasons
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask, ask_status
from litefs_django._litefs.peers.peers import NodeReport, Peers, ask_all_nodes, peers_from_settings
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.replication import unreplicated
from litefs_django._litefs.replication.unreplicated import UnreplicatedTransactions
from litefs_django._litefs.system.threads import call_for_each, run_in_thread

# Seconds for the answer of a supervisor, which itself waits 1 s each for LiteFS and the lease process.
_ANSWER_TIMEOUT = 2.5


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

    @property
    def is_healthy(self) -> bool:
        return not self.problems

    @property
    def primary(self) -> NodeStatus | None:
        """The primary, or None if there is none or more than one."""
        primaries = [node for node in self.nodes if node.is_primary]
        return primaries[0] if len(primaries) == 1 else None


def cluster_status(settings: LiteFSSettings) -> ClusterStatus:
    """Ask all nodes. Returns within about 5 seconds, even if some do not answer."""
    peers, cluster = peers_from_settings(settings), settings.cluster
    answers = run_in_thread(lambda: ask_supervisors(settings, peers))
    reports = ask_all_nodes(peers, [node.name for node in cluster.data_nodes])
    supervisors = answers.result()
    own = supervisors[cluster.this_name]
    lease = read_lease(own) if settings.has_lease_process else None
    saved = tuple(unreplicated.find(settings.data_path))
    problems = [*cluster_problems(settings, reports, lease), *_unreplicated_problems(settings, saved)]
    if settings.has_lease_process:
        problems += [*_lease_problems(own), *member_problems(settings, lease.voters if lease else ())]
        problems += in_sync_problems(settings, supervisors)
    backups = [report for answer in supervisors.values() for report in backup_reports(settings, answer)]
    problems += [*backup_problems(backups), *supervisor_problems(supervisors)]
    by_name = {report.name: report for report in reports}
    times = out_of_sync_times(settings, supervisors)
    nodes = [
        _witness(node.name, lease)
        if node.is_witness
        else _node(by_name[node.name], supervisors.get(node.name, {}), times)
        for node in cluster.nodes
    ]
    primary = supervisors.get(lease.holder or "", {}) if lease else {}
    far, reasons, standbys = distances(primary), role_reasons(primary), find_standbys(settings, supervisors)
    nodes = [
        replace(node, distance=far.get(node.name), reason=None if node.role == "witness" else reasons.get(node.name))
        for node in nodes
    ]
    return ClusterStatus(
        this=cluster.this_name,
        nodes=tuple(nodes),
        problems=tuple(problems),
        lease=lease,
        standby=next(iter(standbys), None),
        standbys=standbys,
        hands_over_in=primary.get("hands_over_in", {}),
        alone_since=alone_since(settings, supervisors),
        unreplicated=saved,
        backups=tuple(backups),
        events=tuple(sorted(_events(supervisors))),
    )


def ask_supervisors(settings: LiteFSSettings, peers: Peers) -> dict[str, Mapping[str, Any]]:
    """Return the answer of each supervisor, or its "error". Without Raft, ask only the supervisor of this node."""

    def ask_supervisor(name: str) -> Mapping[str, Any]:
        if name != settings.cluster.this_name:
            return ask_status(peers, name, _ANSWER_TIMEOUT)
        try:
            return dict(ask(settings.run_path, "status", timeout=_ANSWER_TIMEOUT))
        except SupervisorError as error:
            return {"error": str(error)}

    this = settings.cluster.this_name
    names = [this, *(node.name for node in settings.cluster.others if settings.has_relay)]
    return {this: {"error": "litefs_run did not answer."}} | call_for_each(names, ask_supervisor, _ANSWER_TIMEOUT)


def _node(
    report: NodeReport, supervisor: Mapping[str, Any], out_of_sync_times: Mapping[str, datetime | None]
) -> NodeStatus:
    info, since, written_at = report.info, out_of_sync_times.get(report.name), supervisor.get("written_at")
    return NodeStatus(
        name=report.name,
        role=None if info is None else "primary" if info.is_primary else "replica",
        error=report.error,
        primary=info.primary if info else None,
        is_candidate=info.candidate if info else None,
        cluster_id=info.cluster_id if info else None,
        lag=report.lag,
        positions=report.positions,
        free_space=supervisor.get("free_space"),
        uptime=supervisor.get("uptime"),
        restarts=supervisor.get("restarts"),
        version=supervisor.get("version"),
        written_at=None if written_at is None else datetime.fromtimestamp(written_at, UTC),
        is_in_sync=since is None if report.name in out_of_sync_times else None,
        out_of_sync_since=since,
    )


def _witness(name: str, lease: Lease | None) -> NodeStatus:
    is_reached = lease is not None and lease.voters.get(name, False)
    return NodeStatus(name=name, role="witness", error="" if is_reached else f"This node is not connected to {name}.")


def read_lease(supervisor: Mapping[str, Any]) -> Lease | None:
    """Return the lease in a supervisor's answer; None without Raft, or if its lease process does not answer."""
    if not (status := LeaseStatus.read(supervisor.get("lease"))):
        return None
    return Lease(
        holder=status.holder,
        expires_in=status.left,
        term=status.term,
        leader=status.leader,
        voters={name: name in status.reachable for name in status.members},
        votes=status.votes,
        vote_status=status.vote_status,
    )


def _lease_problems(supervisor: Mapping[str, Any]) -> Iterator[Problem]:
    if (status := LeaseStatus.read(supervisor.get("lease"))) is None:
        reason = supervisor.get("error") or "This node's lease process does not answer."
        yield Problem(f"The lease is unknown: {reason}")
        return
    for name, problem in status.refused.items():
        yield Problem(problem, node=name)
    for name in status.members:
        if name not in status.reachable and name not in status.refused:
            yield Problem(
                f"The lease process of {name} is unreachable.",
                "Is litefs_run running there, and its RELAY_PORT open?",
                name,
            )


def _unreplicated_problems(settings: LiteFSSettings, saved: Sequence[UnreplicatedTransactions]) -> Iterator[Problem]:
    for each in saved:
        directory = settings.data_path / unreplicated.DIRECTORY / each.database
        where = f"Copy of the database with them: {each.copy}" if each.copy else f"Their changed pages: {directory}"
        why = " These transactions were not acknowledged, unless you have since used --accept-data-loss."
        yield Problem(
            f"Unreplicated: {each}. This node lost the primary role before it had sent them."
            f"{why if settings.synchronous_mode else ''} {where}. "
            "Find the lost rows, then run: manage.py litefs_status --dismiss"
        )


def supervisor_problems(supervisors: Mapping[str, Mapping[str, Any]]) -> Iterator[Problem]:
    """Yield the problems that the supervisors have found on their own nodes."""
    for name, answer in supervisors.items():
        for message, hint in answer.get("problems", ()):
            yield Problem(f"{name}: {message}", hint, name)
        if lock := answer.get("orphans_lock"):
            yield Problem(
                f"{name}: processes of --on-primary commands from an earlier litefs_run are still running, so new "
                f"commands cannot start. List the processes with `fuser {lock}` on {name}, and kill them.",
                node=name,
            )


def _events(supervisors: Mapping[str, Mapping[str, Any]]) -> Iterator[Event]:
    for name, answer in supervisors.items():
        for time, message in answer.get("events", ()):
            yield Event(datetime.fromtimestamp(time, UTC), name, message)
