"""Nodes that are in sync, the standby, and the problems with them."""

from collections.abc import Iterator
from datetime import UTC, datetime

from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.health.deploy_commands import with_command
from litefs_django.health.facts import Facts
from litefs_django.health.rules import REPLACE_FIXED_PRIMARY, Problem, Rule


def out_of_sync_times(facts: Facts) -> dict[str, datetime | None]:
    """Return since when each member that can be the primary has not been in sync; None if it is. Empty if unknown."""
    lease = facts.lease
    record = _in_sync_record(facts)
    if lease is None or not record.nodes:
        return {}
    times = {}
    for name in _possible_primaries(facts, lease):
        since = record.out_of_sync_since.get(name)
        if not since and name not in record.nodes:
            # While the primary writes alone, no other node can take over, even if nothing has been written yet.
            since = record.alone_since
        times[name] = datetime.fromtimestamp(since, UTC) if since else None
    return times


def _possible_primaries(facts: Facts, lease: LeaseStatus) -> list[str]:
    names = [node.name for node in facts.settings.cluster.data_nodes if node.priority > 0]
    return names if facts.settings.has_fixed_primary else [name for name in names if name in lease.members]


def find_standbys(facts: Facts) -> tuple[str, ...]:
    """Return the nodes that receive each write before it is acknowledged.

    There are none without SYNCHRONOUS_MODE, and without a primary.
    """
    lease = facts.lease
    if _find_refusing(facts) or lease is None or lease.holder is None:
        return ()
    return tuple(_in_sync_record(facts).receivers)


def alone_since(facts: Facts) -> datetime | None:
    """Return the time since which the standby has been missing. The only node with data needs none."""
    since = _in_sync_record(facts).alone_since
    if since and len(facts.settings.cluster.data_nodes) > 1:
        return datetime.fromtimestamp(since, UTC)
    return None


def in_sync_problems(facts: Facts) -> Iterator[Problem]:
    """Yield a problem if the next failure would lose writes or stop them, or if the last one has."""
    lease = facts.lease
    record = _in_sync_record(facts)
    refusals = {name: node.lease for name, node in facts.supervisors.items() if node.lease and node.lease.refusal}
    if refusing := _find_refusing(facts):
        message = f"{refusing} refuses all writes: no other node receives them, and it does not save alone."
        yield Rule.WRITES_REFUSED.problem(message, refusing)
    elif refusals:
        for name, status in refusals.items():
            fix = _advise(facts, record) if status.has_old_data or _are_all_damaged(facts, record) else ""
            yield Rule.NO_CANDIDATE.problem(f"{name} cannot become the primary: {status.refusal}.", name, fix)
    elif lease is None or not record.nodes:
        return
    elif lease.holder is not None:
        if risk := _describe_risk(facts, record, lease.holder):
            yield Rule.NO_STANDBY.problem(risk)
    elif set(record.nodes).isdisjoint(lease.reachable):
        yield Rule.NO_CANDIDATE.problem(
            "No node can become the primary: no node that surely has the newest data can be reached "
            f"({', '.join(record.nodes)}).",
            fix=_advise(facts, record),
        )


def _are_all_damaged(facts: Facts, record: InSync) -> bool:
    """Return True if each running node that had the newest data has a damaged database, and there is such a node."""
    running = [name for name in record.nodes if facts.lease and name in facts.lease.reachable]
    rules_by_node = [{problem.rule for problem in facts.supervisor(name).problems} for name in running]
    return bool(running) and all(Rule.DATABASE_DAMAGED in rules for rules in rules_by_node)


def _advise(facts: Facts, record: InSync) -> str:
    """Return the fix if no node that runs is known to have the newest data."""
    needed = [name for name in record.nodes if name not in facts.answering]
    start = " or ".join(needed) or "all nodes with their own disks"
    best = _most_advanced(facts, record)
    fixed = facts.settings.cluster.primary
    if fixed and record.nodes and fixed not in record.nodes and not needed:
        return f'Stop all nodes, and set LITEFS["PRIMARY"] to {" or ".join(record.nodes)}.'
    if fixed and best != fixed:
        return f"Start {start}. If that data is lost for good, {REPLACE_FIXED_PRIMARY}"
    chosen = f"{best}, the most advanced node that answers" if best else "that node"
    return with_command(
        f"Start {start}. If that data is lost for good, run `manage.py litefs_promote {best or 'NODE'} "
        f"--accept-data-loss`, which continues with the data of {chosen}.",
        "restart NODE, or for lost data: litefs_deploy abandon-lost",
    )


def _most_advanced(facts: Facts, record: InSync) -> str | None:
    """Return the best node to continue with."""
    able = _possible_primaries(facts, facts.lease) if facts.lease else []

    def rank(report: NodeReport) -> tuple[bool, int, bool]:
        # A node that was away may have high TXIDs of a history that the cluster has left.
        has_followed = report.name not in record.out_of_sync_since
        transactions = sum(position.txid for position in report.positions.values())
        return has_followed, transactions, report.name in record.nodes

    reports = [report for report in facts.reports if report.positions and report.name in able]
    return max(reports, key=rank).name if reports else None


def _describe_risk(facts: Facts, record: InSync, primary: str) -> str:
    """Return what the next failure would cause because too few nodes are in sync, or ""."""
    names = record.nodes
    if since := alone_since(facts):
        return (
            f"Since {since:%Y-%m-%d %H:%M:%S} UTC, only {names[0]} has each write. If it fails, no other node can "
            "take over. If its disk is lost, so are these writes."
        )
    if len(names) == 1 and record.out_of_sync_since:
        return f"Only {names[0]} is in sync, so no other node can take over if it fails."
    wanted = _wanted_standbys(facts, primary)
    if 0 < len(record.receivers) < wanted:
        return (
            f"{primary} has {len(record.receivers)} of {wanted} standbys. If {' and '.join(names)} fail together, no "
            "node can take over."
        )
    return ""


def _wanted_standbys(facts: Facts, primary: str) -> int:
    """Return the number of standbys that the primary has while all nodes work, or 0 if that is unknown."""
    lease = facts.supervisor(primary).lease
    if lease is None:
        return 0
    able = _possible_primaries(facts, lease)
    # A connected node can also be excluded by its LITEFS_YML.
    able = [name for name in able if name in lease.layout.candidates or name not in lease.reachable]
    return min(lease.layout.standby_count, len(able) - 1)


def _in_sync_record(facts: Facts) -> InSync:
    """Return the record as this node's lease process has it; an empty one if it is unknown."""
    lease = facts.lease
    if lease and lease.in_sync:
        return lease.in_sync
    return NO_RECORD


def _find_refusing(facts: Facts) -> str | None:
    """Return the name of the primary that refuses all writes for lack of a standby, if there is one."""
    return next((name for name, status in facts.supervisors.items() if status.refuses_writes), None)
