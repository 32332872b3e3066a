"""When a replica counts as stalled. The nodes are fakes, because each case would take minutes with real ones."""

import math
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.peers import Peers
from litefs_django.litefs.positions import Position
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watches import stalled_replica
from litefs_django.system.errors import LiteFSApiError


class Replica:
    """A silent replica at TXID 1, whose primary is at TXID 100."""

    def __init__(self, path: Path) -> None:
        self.now = 1000.0
        self.published = [False]
        self.own = Mock(positions=Mock(return_value={"db": Position(1, "a")}))
        self.primary = Mock(positions=Mock(return_value={"db": Position(100, "b")}))
        self.litefs = Mock(generation=2, mount_report=MountReport(is_up=True))
        self.config = Mock(others=["primary"], applications={}, data_path=path, max_lag=10, max_replication_wait=30)
        self.config.peers.client = lambda name, timeout: self.primary if name == "primary" else self.own
        self.config.peers.find_info = partial(Peers.find_info, self.config.peers)
        self.config.find_positions = partial(SupervisorConfig.find_positions, self.config)
        self.watch = stalled_replica.StalledReplicaWatch(self.config, self.litefs, self.published.append)

    def after(self, seconds: int) -> str:
        for _ in range(seconds):
            self.now += 1
            self.watch.check()
            if self.watch.fault:
                return "restarts"
        return "not ready" if self.published[-1] else "ready"


@pytest.fixture
def replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Replica:
    replica = Replica(tmp_path)
    monkeypatch.setattr(stalled_replica, "time", Mock(monotonic=lambda: replica.now))
    return replica


def test_each_restart_comes_later(replica: Replica) -> None:
    assert [replica.after(seconds) for seconds in (10, 2, 28, 3)] == ["ready", "not ready", "not ready", "restarts"]
    replica.litefs.generation += 2
    assert [replica.after(seconds) for seconds in (80, 2)] == ["not ready", "restarts"]
    replica.litefs.mount_report = MountReport(is_up=True, heard_at=replica.now)
    assert replica.after(1) == "ready"


def test_without_a_primary_it_serves_and_never_restarts(replica: Replica) -> None:
    assert replica.after(40) == "not ready"
    replica.primary.info.side_effect = LiteFSApiError("down")
    assert [replica.after(seconds) for seconds in (4, 100)] == ["not ready", "ready"]


def test_without_a_primary_it_leaves_visitors_to_a_node_that_has_one(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.primary.info.side_effect = LiteFSApiError("unreachable")
    replica.litefs.mount_report = MountReport(is_up=True, heard_at=replica.now)
    monkeypatch.setattr(stalled_replica, "has_better_server", has_better := Mock(return_value=True))
    assert [replica.after(seconds) for seconds in (10, 2, 100)] == ["ready", "not ready", "not ready"]
    has_better.return_value = False
    assert replica.after(1) == "ready"


def test_nothing_is_missing(replica: Replica) -> None:
    replica.own = replica.primary
    assert replica.after(100) == "ready"


def test_it_catches_up(replica: Replica) -> None:
    for txid in range(2, 20):
        replica.own.positions.return_value = {"db": Position(txid, "a")}
        assert replica.after(5) == "ready"


@pytest.mark.parametrize("name", ["dbs/db/ltx/1.tmp", "dbs/db/database", "unreplicated/db/.copy"])
def test_a_slow_copy_is_not_interrupted(replica: Replica, tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(parents=True)
    for size in range(4):
        (tmp_path / name).write_bytes(bytes(size))
        assert replica.after(30) == "not ready"
    assert replica.after(30) == "restarts"


def test_reads_without_a_limit(replica: Replica) -> None:
    replica.config.max_replication_wait = math.inf
    assert replica.after(100) == "not ready"
