"""The output of `litefs_status --format=json`."""

from dataclasses import asdict
from typing import Any

from litefs_django.health.status.cluster_results import ClusterStatus


def as_dict(status: ClusterStatus) -> dict[str, Any]:
    """Return the status as plain values. Programs read the keys, so they must not change."""
    return {
        "healthy": status.is_healthy,
        "reasons": [problem.message for problem in status.problems],
        "problems": [asdict(problem) for problem in status.problems],
        "nodes": [
            {
                "name": node.name,
                "here": node.name == status.this,
                "answers": not node.error,
                "error": node.error or None,
                "role": node.role,
                "primary": node.primary,
                "candidate": node.is_candidate,
                "cluster_id": node.cluster_id,
                "lag": node.lag,
                "positions": {name: str(position) for name, position in node.positions.items()},
                "free_space": node.free_space,
                "uptime": node.uptime,
                "restarts": node.restarts,
                "version": node.version,
                "written_at": node.written_at and node.written_at.isoformat(timespec="seconds"),
                "in_sync": node.is_in_sync,
                "out_of_sync_since": node.out_of_sync_since and node.out_of_sync_since.isoformat(timespec="seconds"),
                "distance": node.distance,
                "reason": node.reason and node.reason.name.lower(),
            }
            for node in status.nodes
        ],
        "unreachable": status.unreachable,
        "lease": status.lease and asdict(status.lease),
        "standby": status.standby,
        "standbys": status.standbys,
        "hands_over_in": status.hands_over_in,
        "alone_since": status.alone_since and status.alone_since.isoformat(timespec="seconds"),
        "unreplicated": [asdict(saved) for saved in status.unreplicated],
        "backups": [
            {
                "database": backup.database,
                "node": backup.node,
                "behind": backup.behind,
                "tested_at": backup.tested_at and backup.tested_at.isoformat(timespec="seconds"),
                "error": backup.error or None,
            }
            for backup in status.backups
        ],
        "spaces": {name: asdict(space) for name, space in status.spaces.items()},
        "events": [
            {"time": event.time.isoformat(timespec="milliseconds"), "node": event.node, "message": event.message}
            for event in status.events
        ],
    }
