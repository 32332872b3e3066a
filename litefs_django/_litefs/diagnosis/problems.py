"""Find the problems of a cluster in the reports of its nodes, and those of a node in its status."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from litefs_django._litefs.config.directories import is_full
from litefs_django._litefs.config.settings import LeaderElectionMode, LiteFSSettings
from litefs_django._litefs.diagnosis.results import Lease, NodeStatus, Problem
from litefs_django._litefs.peers.peers import NodeReport
from litefs_django._litefs.system.node_file import NodeFile

_NO_PRIMARY: dict[LeaderElectionMode, str] = {
    "static": 'Start the node in LITEFS["PRIMARY"].',
    "raft": "A majority of nodes must be up and connected on RELAY_PORT, and one of them must have the newest data.",
    "consul": "Check that the nodes can connect to Consul. LiteFS's log contains the reason.",
}


def cluster_problems(
    settings: LiteFSSettings, reports: Sequence[NodeReport], lease: Lease | None = None
) -> Iterator[Problem]:
    """Yield the problems that the reports of a cluster with these settings show. `lease` is Raft's, if it is known."""
    for report in reports:
        if report.info is None:
            yield Problem(
                f"{report.name}: {report.error}",
                "Check that litefs_run is running there and the port is open.",
                report.name,
            )
    yield from replication_problems(settings, reports, lease)


def replication_problems(
    settings: LiteFSSettings, reports: Sequence[NodeReport], lease: Lease | None
) -> Iterator[Problem]:
    """Yield the same as `cluster_problems`, but do not report the nodes that do not answer."""
    cluster_ids = sorted({report.info.cluster_id for report in reports if report.info and report.info.cluster_id})
    if len(cluster_ids) > 1:
        yield Problem(
            f"The nodes belong to different clusters: {', '.join(cluster_ids)}.",
            "Stop the node that does not belong, move its DATA_PATH away and start it again. Keep the old "
            "directory: it may contain data that no other node has.",
        )

    primaries = [report for report in reports if report.is_primary]
    if not primaries:
        yield _missing_primary(settings, reports, lease)
    elif len(primaries) > 1:
        yield Problem(
            f"More than one node is primary: {', '.join(report.name for report in primaries)}.",
            'Stop all except the one with the right data, and set the same LITEFS["PRIMARY"] on all nodes.',
        )
    else:
        (primary,) = primaries
        yield from (
            Problem(f"{database.name} does not exist yet: run `manage.py migrate` on {primary.name}.")
            for database in settings.databases
            if database.name not in primary.positions
        )
        for report in reports:
            if report.info is not None and report is not primary:
                yield from _replica_problems(settings, report, report.info.primary, primary)


def _missing_primary(settings: LiteFSSettings, reports: Sequence[NodeReport], lease: Lease | None) -> Problem:
    """Return the problem if no node that answers is the primary. A silent node may be the primary."""
    unknown = {report.name: report for report in reports if report.info is None and not report.is_down}
    named, is_certain = _named_primaries(settings, reports, lease)
    if name := next((name for name in unknown if name in named), None):
        return Problem(
            f"The primary, {name}, does not answer{' in time' if unknown[name].has_timed_out else ''}.",
            f"It may be busy, stopped or unreachable. If this lasts, run `manage.py litefs_check` on {name}.",
            name,
        )
    if unknown and not is_certain:
        names = ", ".join(unknown)
        return Problem(
            f"The primary is unknown: no node that answers is primary, and there is no answer from {names}.",
            _NO_PRIMARY[settings.leader_election],
        )
    return Problem("No node is primary.", _NO_PRIMARY[settings.leader_election])


def _named_primaries(
    settings: LiteFSSettings, reports: Sequence[NodeReport], lease: Lease | None
) -> tuple[Collection[str | None], bool]:
    """Return the nodes that others consider the primary, and True if no other node can be."""
    if settings.has_fixed_primary:
        return [settings.cluster.primary], True
    if lease is not None and lease.leader is not None:
        return [lease.holder], True
    if lease is not None:
        # Without a leader this node's state may be old, and so is the name that its LiteFS has read from it.
        return [lease.holder] if lease.expires_in else [], False
    return [report.info.primary for report in reports if report.info], False


def member_problems(settings: LiteFSSettings, members: Collection[str]) -> Iterator[Problem]:
    """Yield a problem for each node in NODES that is not a member, except for readers. A new cluster has none."""
    for node in settings.cluster.nodes:
        if members and node.name not in members and (node.priority or node.is_witness):
            yield Problem(
                f"{node.name} is not a member: it does not vote and cannot become the primary.",
                f"Run `manage.py litefs_members --add {node.name}`, or remove it from NODES.",
                node.name,
            )


def node_problems(settings: LiteFSSettings, node: NodeStatus) -> Iterator[Problem]:
    """Yield the problems of this node that are visible without asking another node."""
    if NodeFile(settings.run_path).generation() is None:
        yield Problem(f"{node.name}: litefs_run is not running.", "Restart it.", node.name)
    if node.error:
        yield Problem(f"{node.name}: {node.error}", "The log of litefs_run contains the reason.", node.name)
    elif not node.is_primary:
        yield from _connection_problems(settings, node.name, node.primary, node.lag)
    if is_full(node.free_space):
        yield Problem(f"{node.name}: the disk is full.", f"Free space on the disk of {settings.data_path}.", node.name)


def _replica_problems(
    settings: LiteFSSettings, replica: NodeReport, followed: str | None, primary: NodeReport
) -> Iterator[Problem]:
    log = f"LiteFS's log on {replica.name} contains the reason."
    if followed not in (None, primary.name):
        yield Problem(f"{replica.name} follows {followed}, but {primary.name} is primary.", log, replica.name)
    yield from _connection_problems(settings, replica.name, followed, replica.lag)
    for name in sorted(primary.positions.keys() | replica.positions.keys()):
        here, there = replica.positions.get(name), primary.positions.get(name)
        if here is None:
            yield Problem(f"{name} is missing on {replica.name}.", log, replica.name)
        elif there is None:
            yield Problem(
                f"{name} exists on {replica.name}, but not on {primary.name}, which is primary.",
                f"If you need it, run litefs_export on {replica.name} before you restart that node.",
                replica.name,
            )
        elif here.txid > there.txid or (here.txid == there.txid and here != there):
            yield Problem(
                f"{name} on {replica.name} differs from the primary's: position {here}, on {primary.name} {there}.",
                f"Restart {replica.name}: LiteFS then replaces its copy. To keep transactions that only "
                f"{replica.name} has, run litefs_export there first.",
                replica.name,
            )


def _connection_problems(
    settings: LiteFSSettings, name: str, followed: str | None, lag: float | None
) -> Iterator[Problem]:
    log = f"LiteFS's log on {name} contains the reason."
    if followed is None:
        yield Problem(f"{name} is not connected to a primary.", log, name)
    if lag is None:
        yield Problem(f"{name} has not been in sync since its LiteFS started.", log, name)
    elif lag > settings.max_lag:
        yield Problem(
            f"{name} lags {lag:.1f} s behind (MAX_LAG is {settings.max_lag:g} s).",
            f"Possible causes: a long read on {name}, a primary that does not respond, different clocks.",
            name,
        )
