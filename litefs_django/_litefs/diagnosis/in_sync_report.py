"""Nodes that are in sync, the standby, and the problems with them. Only with Raft.

`supervisors` are the answers of the nodes' supervisors to "status", by name. This node's must be among them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

from litefs_django._litefs.config.settings import LiteFSSettings, Node
from litefs_django._litefs.diagnosis.results import Problem
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.raft.rules.in_sync import NO_RECORD, InSync

Supervisors = Mapping[str, Mapping[str, Any]]


def out_of_sync_times(settings: LiteFSSettings, supervisors: Supervisors) -> dict[str, datetime | None]:
    """Return since when each member that can be the primary has not been in sync; None if it is. Empty if unknown."""
    lease, record = _read(settings, supervisors)
    if lease is None or not record.nodes:
        return {}
    times = {}
    for name in (node.name for node in settings.cluster.data_nodes if node.name in lease.members and _may_lead(node)):
        # While the primary writes alone, no other node can take over, even if nothing has been written yet.
        alone = record.alone_since if name not in record.nodes else None
        since = record.out_of_sync_since.get(name) or alone
        times[name] = datetime.fromtimestamp(since, UTC) if since else None
    return times


def _may_lead(node: Node) -> bool:
    # Workers of earlier releases import this module late, and their settings lack `priority`.
    return getattr(node, "priority", 1) > 0


def find_standbys(settings: LiteFSSettings, supervisors: Supervisors) -> tuple[str, ...]:
    """Return the nodes that receive each write before it is acknowledged.

    There are none without SYNCHRONOUS_MODE, and without a primary.
    """
    lease, record = _read(settings, supervisors)
    if _find_refusing(supervisors) or lease is None or lease.holder is None:
        return ()
    return tuple(record.receivers)


def alone_since(settings: LiteFSSettings, supervisors: Supervisors) -> datetime | None:
    """Return the time since which the standby has been missing. The only node with data needs none."""
    _, record = _read(settings, supervisors)
    since = record.alone_since
    return datetime.fromtimestamp(since, UTC) if since and len(settings.cluster.data_nodes) > 1 else None


def in_sync_problems(settings: LiteFSSettings, supervisors: Supervisors) -> Iterator[Problem]:
    """Yield a problem if the next failure would lose writes or stop them, or if the last one has."""
    if refusing := _find_refusing(supervisors):
        yield Problem(
            f"{refusing} refuses all writes: no other node receives them, and SYNCHRONOUS_MODE is 'strict'.",
            _start_others(settings, refusing),
            refusing,
        )
        return
    lease, record = _read(settings, supervisors)
    if lease is not None and lease.refusal:
        yield Problem(f"This node cannot become the primary: {lease.refusal}.")
        return
    if lease is None or not record.nodes:
        return
    names, holder = record.nodes, lease.holder
    if holder is None and not set(names).intersection(lease.reachable):
        yield Problem(
            f"No node can become the primary: no node with the newest data can be reached ({', '.join(names)}).",
            f"Start {' or '.join(names)}. If that data is lost for good, run `manage.py litefs_promote NODE "
            "--accept-data-loss`, which continues with the data of another node.",
        )
    elif holder is not None and (since := alone_since(settings, supervisors)):
        yield Problem(
            f"Since {since:%Y-%m-%d %H:%M:%S} UTC, only {names[0]} has each write. If it fails, no other node can "
            "take over. If its disk is lost, so are these writes.",
            _start_others(settings, names[0]),
        )
    elif holder is not None and len(names) == 1 and record.out_of_sync_since:
        yield Problem(
            f"Only {names[0]} is in sync, so no other node can take over if it fails.",
            _start_others(settings, names[0]),
        )
    elif holder is not None and 0 < len(record.receivers) < (wanted := _wanted_standbys(settings, supervisors, holder)):
        yield Problem(
            f"{holder} has {len(record.receivers)} of {wanted} standbys. If {' and '.join(names)} fail together, no "
            "node can take over.",
            _start_others(settings, holder),
        )


def _wanted_standbys(settings: LiteFSSettings, supervisors: Supervisors, primary: str) -> int:
    """Return the number of standbys that the primary has while all nodes work; 0 for an earlier release."""
    lease = LeaseStatus.read(supervisors.get(primary, {}).get("lease"))
    if lease is None or not lease.layout.members:
        return 0
    able = [node for node in settings.cluster.data_nodes if _may_lead(node) and node.name in lease.members]
    # A connected node can also be excluded by its LITEFS_YML.
    able = [node for node in able if node.name in lease.layout.candidates or node.name not in lease.reachable]
    return min(lease.layout.standby_count, len(able) - 1)


def _read(settings: LiteFSSettings, supervisors: Supervisors) -> tuple[LeaseStatus | None, InSync]:
    """Return the status of this node's lease process, and the record in it, which is empty if it is unknown."""
    lease = LeaseStatus.read(supervisors[settings.cluster.this_name].get("lease"))
    return lease, lease.in_sync if lease and lease.in_sync else NO_RECORD


def _find_refusing(supervisors: Supervisors) -> str | None:
    return next((name for name, answer in supervisors.items() if answer.get("refuses_writes")), None)


def _start_others(settings: LiteFSSettings, primary: str) -> str:
    others = " and ".join(node.name for node in settings.cluster.data_nodes if node.name != primary)
    return f"Check that litefs_run is running on {others}, and connected to {primary}."
