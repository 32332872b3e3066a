"""The status of the lease as JSON, which processes of different releases exchange."""

import json
from dataclasses import asdict, replace
from typing import Any

from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.state import HeldLease, State

# As the first release sends it.
FIRST: dict[str, Any] = {
    "leader": "web2",
    "term": 7,
    "members": ["web1", "web2", "web3"],
    "reachable": ["web1", "web2"],
    "left": 2.5,
    "votes": True,
    "vote_status": "This node votes.",
    "refused": {"web3": "A reason."},
    "state": {
        "cluster_id": "LFSC1",
        "grants": 1,
        "lease": {
            "session": "s1",
            "node": "web1",
            "value": "{}",
            "ttl": 3.0,
            "grant": 1,
            "renewals": 4,
            "renewed_for": 1.3,
        },
        "starts": [{"grant": 1, "node": "web1", "positions": {}, "session": "s1", "is_confirmed": True}],
    },
    "local_lease": {"session": "s1", "grant": 1, "deadline": 100.0},
}


def state_json(holder: str | None) -> dict[str, Any]:
    """Return the field "state" of a status."""
    return asdict(State(lease=HeldLease(session="s1", node=holder, value="", ttl=3.0, grant=1) if holder else None))


def test_format_has_not_changed() -> None:
    status = LeaseStatus.read(FIRST)
    assert status is not None
    assert (status.holder, status.state.grants, status.in_sync) == ("web1", 1, None)
    starts = [start | {"is_synchronous": False, "has_all_acknowledged": False} for start in FIRST["state"]["starts"]]
    state = {**FIRST["state"], "in_sync": asdict(InSync()), "starts": starts}
    expected = {**FIRST, "state": state, "in_sync": None, "refusal": "", "has_old_data": False}
    expected["layout"] = {"distances": {}, "priorities": {}, "members": [], "candidates": []}
    assert json.dumps(asdict(status), sort_keys=True) == json.dumps(expected, sort_keys=True)


def test_round_trip_ignores_fields_of_later_releases() -> None:
    status = LeaseStatus.read(FIRST)
    assert status is not None
    status = replace(status, in_sync=InSync(version=3, nodes=("web1",)), refusal="A reason.", has_old_data=True)
    assert LeaseStatus.read(json.loads(json.dumps({**asdict(status), "later": 1}))) == status


def test_no_answer() -> None:
    assert LeaseStatus.read({}) is None
    assert LeaseStatus.read(None) is None
