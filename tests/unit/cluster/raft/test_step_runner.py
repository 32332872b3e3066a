"""The thread and the time of Raft's steps. simulation.py checks which steps use the disk."""

import asyncio
import threading
from dataclasses import asdict
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.local_member import TICK, LocalMember
from litefs_django.cluster.raft.step_runner import StepRunner
from litefs_django.system.errors import LeaseError
from tests.unit.cluster.raft.simulation import SimulatedCluster


async def test_an_event_waits_for_the_step_in_the_thread() -> None:
    disk = threading.Event()
    threads = []

    def step() -> float:
        assert disk.wait(30), "the event loop is blocked"
        threads.append(threading.current_thread())
        if len(threads) == 2:
            raise LeaseError("second step")
        return 3600.0

    runner = StepRunner(step, may_block=lambda: not threads, after_step=lambda: None)
    running = asyncio.create_task(runner.run())
    await asyncio.sleep(0)
    runner.step_now()
    disk.set()
    with pytest.raises(LeaseError, match="second step"):
        await asyncio.wait_for(running, 30)
    runner.step_now()
    assert [thread is threading.current_thread() for thread in threads] == [False, True]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimulatedCluster:
    made = SimulatedCluster(3, ("web1", "web2", "web3"), tmp_path, Random(1), monkeypatch)
    made.run_for(3)
    return made


def test_idle_nodes_sleep_and_need_no_thread(cluster: SimulatedCluster) -> None:
    pauses = []

    def look() -> None:
        for node in cluster.nodes.values():
            pauses.append(0.0 if node._may_write_file() else node._seconds_until_due())

    cluster.run_for(2, look)
    assert sum(pauses) / len(pauses) > 2 * TICK


def test_a_repeated_hello_is_not_read_again(cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    read = Mock(wraps=Hello.read)
    monkeypatch.setattr(Hello, "read", read)
    cluster.run_for(2)
    assert read.call_count < 15, "of about 50; some have a new distance"
    cluster.nodes["web1"].reports.is_disk_full = True
    cluster.run_until(lambda: cluster.nodes["web2"].peers["web1"].is_disk_full, 1.0)


def test_no_node_sleeps_past_the_expiry(cluster: SimulatedCluster) -> None:
    node = cluster.nodes[min(cluster.names - {cluster.leader()})]
    cluster.use_lease("web1")
    cluster.run_until(lambda: node.holder)
    while left := node.status().left:
        assert node._seconds_until_due() <= max(left, TICK)
        cluster.run_for(TICK / 2)


def test_a_new_node_reports_that_it_is_empty_before_it_votes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    member = LocalMember("web1", ("web1", "web2"), ttl=3.0, directory=tmp_path)
    send = Mock()
    monkeypatch.setattr(member.connections, "send_to_all", send)
    member.connections.received.extend([("web2", None), ("web2", asdict(member.hello()))])
    member._step()
    assert member.is_voting
    assert not send.call_args_list[0].args[0]["has_vote_record"]
