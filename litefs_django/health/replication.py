"""Problems in the answers of the nodes' LiteFS."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.conf.settings import LeaderElectionMode, LiteFSSettings
from litefs_django.health.deploy_commands import CHECK, DEPLOY, REGAIN_MAJORITY, STOP_OTHER, with_command
from litefs_django.health.rules import REPLACE_FIXED_PRIMARY, Problem, Rule

if TYPE_CHECKING:  # each server imports this module, and needs none of Raft's
    from litefs_django.health.facts import Facts

_NO_MAJORITY = (
    "A majority of nodes must be up and connected on RELAY_PORT, and one of them must have the newest data. Until "
    "then, the nodes serve only static files, and the pages in READS."
)
_SET_SECRET = 'Give all nodes the same LITEFS["SECRET"], and restart litefs_run on each one that you change.'
_NO_PRIMARY: dict[LeaderElectionMode, tuple[str, str | None]] = {
    "static": (f'Start the node in LITEFS["PRIMARY"]. If its data is lost for good, {REPLACE_FIXED_PRIMARY}', None),
    "raft": (_NO_MAJORITY, REGAIN_MAJORITY),
}


def replication_problems(facts: Facts) -> Iterator[Problem]:
    reports = facts.reports
    for report in reports:
        if report.info is None:
            fix = with_command(_SET_SECRET, DEPLOY) if report.has_other_secret else ""
            yield Rule.NODE_DOWN.problem(f"{report.name}: {report.error}", report.name, fix)
    cluster_ids = sorted({report.info.cluster_id for report in reports if report.info and report.info.cluster_id})
    if len(cluster_ids) > 1:
        yield Rule.TWO_CLUSTERS.problem(
            f"The nodes belong to different clusters: {', '.join(cluster_ids)}.",
            fix="Stop the node that does not belong, move its DATA_PATH away and start it again. Keep the old "
            "directory: it may contain data that no other node has.",
        )

    primaries = [report for report in reports if report.is_primary]
    if not primaries:
        yield _missing_primary(facts)
    elif len(primaries) > 1:
        message = f"More than one node is primary: {', '.join(report.name for report in primaries)}."
        fix = 'Stop all except the one with the right data, and set the same LITEFS["PRIMARY"] on all nodes.'
        yield Rule.TWO_PRIMARIES.problem(message, fix=with_command(fix, STOP_OTHER))
    else:
        yield from _problems_with_primary(facts, primaries[0])


def _problems_with_primary(facts: Facts, primary: NodeReport) -> Iterator[Problem]:
    """Yield the databases that the only primary lacks, and the replicas that do not keep up with it."""
    for database in facts.settings.databases:
        position = primary.positions.get(database.name)
        if position is None or position.is_deletion:
            message = f"{database.name} does not exist yet: run `manage.py migrate` on {primary.name}."
            yield Rule.NO_DATABASE.problem(message)
    for report in facts.reports:
        if report.info is not None and report is not primary:
            yield from _replica_problems(facts.settings, report, report.info.primary, primary)


def _missing_primary(facts: Facts) -> Problem:
    """Return the problem if no node that answers is the primary. A silent node may be the primary."""
    unknown = {report.name: report for report in facts.reports if report.info is None and not report.is_down}
    named, is_certain = _named_primaries(facts)
    for name, report in unknown.items():
        if name in named:
            message = f"The primary, {name}, does not answer{' in time' if report.has_timed_out else ''}."
            fix = f"It may be busy, stopped or unreachable. If this lasts, run `manage.py litefs_check` on {name}."
            return Rule.NO_PRIMARY.problem(message, name, with_command(fix, CHECK, name))
    message = "No node is primary."
    if unknown and not is_certain:
        names = ", ".join(unknown)
        message = f"The primary is unknown: no node that answers is primary, and there is no answer from {names}."
    fix, command = _NO_PRIMARY[facts.settings.leader_election]
    if facts.settings.cluster.primary in facts.answering:
        fix = f"The log of litefs_run on {facts.settings.cluster.primary} contains the reason."
    return Rule.NO_PRIMARY.problem(message, fix=with_command(fix, command))


def _named_primaries(facts: Facts) -> tuple[Collection[str | None], bool]:
    """Return the nodes that others consider the primary, and True if no other node can be."""
    if facts.settings.has_fixed_primary:
        return [facts.settings.cluster.primary], True
    lease = facts.lease
    if lease is None:
        return [report.info.primary for report in facts.reports if report.info], False
    if lease.leader is not None:
        return [lease.holder], True
    # Without a leader this node's state may be old, and so is the name that its LiteFS has read from it.
    if lease.left:
        return [lease.holder], False
    return [], False


def _replica_problems(
    settings: LiteFSSettings, replica: NodeReport, followed: str | None, primary: NodeReport
) -> Iterator[Problem]:
    node = replica.name
    if followed is not None and followed != primary.name:
        yield Rule.REPLICA_BEHIND.problem(f"{node} follows {followed}, but {primary.name} is primary.", node)
    yield from connection_problems(settings, node, followed, replica.lag)
    for name in sorted(primary.positions.keys() | replica.positions.keys()):
        here = replica.positions.get(name)
        there = primary.positions.get(name)
        if here is None:
            yield Rule.REPLICA_BEHIND.problem(f"{name} is missing on {node}.", node)
        elif there is None:
            message = f"{name} exists on {node}, but not on {primary.name}, which is primary."
            yield Rule.REPLICA_DIFFERS.problem(message, node)
        elif here.txid > there.txid or (here.txid == there.txid and here != there):
            message = f"{name} on {node} differs from the primary's: position {here}, on {primary.name} {there}."
            yield Rule.REPLICA_DIFFERS.problem(message, node)


def connection_problems(
    settings: LiteFSSettings, name: str, followed: str | None, lag: float | None
) -> Iterator[Problem]:
    if followed is None:
        yield Rule.REPLICA_BEHIND.problem(f"{name} is not connected to a primary.", name)
    if lag is None:
        yield Rule.REPLICA_BEHIND.problem(f"{name} has not been in sync since its LiteFS started.", name)
    elif lag > settings.max_lag:
        yield Rule.REPLICA_BEHIND.problem(
            f"{name} lags {lag:.1f} s behind (MAX_LAG is {settings.max_lag:g} s).",
            name,
            f"Possible causes: a long read on {name}, a primary that does not respond, different clocks.",
        )
