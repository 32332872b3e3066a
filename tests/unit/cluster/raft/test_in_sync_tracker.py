"""The report of a node whose LiteFS has stopped answering. LiteFS, the member and the clock are fakes."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from litefs_django.cluster.raft import in_sync_tracker
from litefs_django.cluster.raft.admin_changes import accept_data_loss
from litefs_django.cluster.raft.lease_status import ChangeStatus


def test_dead_litefs_is_not_offered_as_the_primary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock()
    monkeypatch.setattr(in_sync_tracker, "time", clock)
    member = Mock(peers={})
    member.name = "web1"
    read_positions = Mock(return_value={})
    tracker = in_sync_tracker.InSyncTracker(
        member, ["web1"], tmp_path, tmp_path, read_positions, is_primary=lambda: False, update=AsyncMock()
    )

    def has_copies_at(seconds: float) -> bool:
        clock.monotonic.return_value = seconds
        asyncio.run(tracker._report())
        return member.reports.copies is not None

    assert has_copies_at(100)
    read_positions.return_value = None
    assert has_copies_at(200), "it remains the standby of a primary"
    member.state.lease = None
    assert has_copies_at(201), "the election waits for a LiteFS that restarts"
    assert not has_copies_at(300)
    assert accept_data_loss(member).status is ChangeStatus.REJECTED
    read_positions.return_value = {}
    assert has_copies_at(301)
