"""--accept-data-loss, on a simulated network."""

from pathlib import Path
from random import Random

import pytest

from litefs_django.cluster.raft import admin_changes, data_reports
from litefs_django.cluster.raft.lease_status import ChangeStatus
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.timing import LOSS_ACCEPTED_FOR
from tests.unit.cluster.raft.simulation import SimulatedCluster


@pytest.mark.parametrize("primary", ["web1", "web2"])
def test_expired_lease_is_no_primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, primary: str) -> None:
    cluster = SimulatedCluster(3, ("web1", "web2", "web3"), tmp_path, Random(1), monkeypatch)
    survivor = cluster.nodes["web1"]
    survivor.reports.copies = {}
    cluster.run_for(1, lambda: cluster.use_lease(primary))
    cluster.kill("web2")
    cluster.kill("web3")
    cluster.run_until(lambda: survivor.holder is None)
    assert survivor.state.lease is not None
    result = admin_changes.accept_data_loss(survivor)
    assert result.status is ChangeStatus.BLOCKED
    assert "A majority of nodes must be up" in result.message


def test_nothing_changes_unless_the_node_takes_the_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SimulatedCluster(3, ("web1", "web2", "web3"), tmp_path, Random(1), monkeypatch)
    cluster.run_until(lambda: all(node.raft_leader for node in cluster.nodes.values()))
    record = InSync(version=5, nodes=("web2",), stored_by=("web1", "web2", "web3"))
    for node in cluster.nodes.values():
        node.reports.stored_record = record
    chosen = cluster.nodes["web1"]
    chosen.reports.copies = {}
    monkeypatch.setattr(data_reports, "monotonic", lambda: 100.0)
    assert admin_changes.accept_data_loss(chosen).status is ChangeStatus.DONE
    cluster.run_for(1)
    assert chosen.in_sync.allows("web1", {})
    assert cluster.nodes["web2"].in_sync == record, "the node with the newest data can still take the lease"
    monkeypatch.setattr(data_reports, "monotonic", lambda: 100.1 + LOSS_ACCEPTED_FOR)
    assert chosen.in_sync == record
