"""The distance of each node to the primary, and why it has its role."""

from collections.abc import Mapping

from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.raft.rules.layout import Layout, is_clearly_less
from litefs_django.health.status.results import RoleReason
from litefs_django.health.supervisor_status import SupervisorStatus


def distances(supervisor: SupervisorStatus) -> Mapping[str, float]:
    """Return the seconds of a round trip from a node to each other one."""
    lease = supervisor.lease
    return lease.layout.distances.get(supervisor.node, {}) if lease else {}


def role_reasons(supervisor: SupervisorStatus, *, is_fixed: bool = False) -> dict[str, RoleReason]:
    """Return the reason for each connected node. Empty unless `supervisor` is the primary's answer."""
    lease = supervisor.lease
    primary = supervisor.node
    if lease is None or lease.holder != primary or primary not in lease.layout.priorities:
        return {}
    if lease.left == 0:
        # Without a majority, the state still names the holder of an expired lease.
        return {}
    layout = lease.layout
    record = lease.in_sync or NO_RECORD
    reasons = {
        name: _of_replica(name, primary, layout, record, is_fixed) for name in lease.reachable if name != primary
    }
    return {primary: RoleReason.FIXED if is_fixed else _of_primary(primary, layout, supervisor), **reasons}


def _of_primary(name: str, layout: Layout, supervisor: SupervisorStatus) -> RoleReason:
    if supervisor.is_chosen:
        return RoleReason.CHOSEN
    if any(layout.prefers(other, name) for other in layout.candidates):
        return RoleReason.STANDS_IN
    if any(layout.priority(other) < layout.priority(name) for other in layout.candidates):
        return RoleReason.HIGH_PRIORITY
    return RoleReason.NONE_BETTER


def _of_replica(name: str, primary: str, layout: Layout, record: InSync, is_fixed: bool) -> RoleReason:
    """Return why a replica is a standby, or why it is not."""
    if name in record.receivers:
        return _of_standby(name, primary, layout, record)
    if not layout.priority(name):
        return RoleReason.ONLY_READS
    # The replicas of a fixed primary are no candidates, but each can be its standby.
    if (name not in layout.candidates and not is_fixed) or name in record.out_of_sync_since:
        return RoleReason.NOT_READY
    if layout.prefers(name, primary):
        return RoleReason.NEXT_PRIMARY
    for standby in record.receivers:
        if reason := _why_worse(name, standby, primary, layout):
            return reason
    return RoleReason.NOT_NEEDED


def _of_standby(name: str, primary: str, layout: Layout, record: InSync) -> RoleReason:
    others = [other for other in layout.candidates if other != primary and other not in record.receivers]
    if any(_why_worse(name, other, primary, layout) for other in others):
        return RoleReason.STANDS_IN
    if any(layout.priority(other) < layout.priority(name) for other in others):
        return RoleReason.HIGH_PRIORITY
    return RoleReason.NONE_NEARER


def _why_worse(one: str, other: str, primary: str, layout: Layout) -> RoleReason | None:
    """Return why `one` would be a worse standby than `other`; None if it would not."""
    if layout.priority(one) != layout.priority(other):
        return RoleReason.LOW_PRIORITY if layout.priority(one) < layout.priority(other) else None
    is_farther = is_clearly_less(layout.distance(primary, other), layout.distance(primary, one))
    return RoleReason.FARTHER if is_farther else None
