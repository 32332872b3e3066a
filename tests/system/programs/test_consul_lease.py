"""Changes of the primary with a real Consul."""

from __future__ import annotations

import os
import re
import signal
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path
from tests.support.fixtures import MakeCluster
from tests.support.machine import fill_disk, small_disk, suspend
from tests.support.node import DATABASE
from tests.support.switchovers import assert_unharmed, switch_over_under_load
from tests.support.verdicts import check_duration
from tests.support.writers import Writers

pytestmark = pytest.mark.django_db(databases=[])


@pytest.mark.exhaustive
def test_switchovers_and_a_clean_stop_under_load(start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = start_cluster(2, election="consul")
    switch_over_under_load(cluster, Writers(tmp_path / "switchovers", cluster.nodes, 4, idle=1), rounds=3)

    primary = cluster.primary
    with Writers(tmp_path / "stop", cluster.nodes, 2, idle=1) as writers:
        writers.wait_until_all_write()
        begin = time.monotonic()
        assert primary.stop() == 0
        check_duration(time.monotonic() - begin, below=8)
        (ended,) = primary.found("LiteFS exited")
        assert ended.endswith(("exit code 0", "exit code 1"))  # 1: the writers have open files on the mount
        writers.wait_for_more(20)
    cluster.start()
    cluster.wait_equal()
    writers.assert_stored()
    for node in cluster.nodes:
        assert node.stop() == 0
        assert len(node.found("LiteFS exited: exit code 0")) == 1


@pytest.mark.exhaustive
def test_target_is_no_candidate(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2, election="consul")
    primary, replica = cluster.nodes
    replica.litefs["LITEFS_YML"] = {"lease": {"candidate": False}}
    cluster.start()
    refused = primary.run_command("litefs_promote", replica.name)
    assert refused.returncode == 1
    assert re.search(r"node2 cannot become the primary.* node1 is still the primary\.", refused.stdout)
    assert primary.is_primary()
    assert_unharmed(cluster)


def test_commits_are_blocked_while_consul_hangs(start_cluster: MakeCluster) -> None:
    """LiteFS renews its lease before it hands over, and waits for Consul without a timeout."""
    cluster = start_cluster(2, election="consul")
    primary, replica = cluster.primary, cluster.replica

    def on_progress(step: str) -> None:
        if step.startswith("handing the lease"):
            with closing(FileLock(commit_lock_path(primary.run_path, DATABASE))) as commit_lock:
                assert not commit_lock.acquire(7)  # LiteFS gives up 5 s after Consul's answer
            os.kill(cluster.consul.pid, signal.SIGCONT)

    suspend(cluster.consul.pid)
    with suppress(SupervisorError):  # the request can time out while LiteFS renews its lease
        ask(primary.run_path, "promote", on_progress, timeout=60, node=replica.name)
    assert primary.found("handing the lease")
    assert_unharmed(cluster)


@pytest.mark.exhaustive
def test_full_nodes_do_not_pass_the_role_around(start_cluster: MakeCluster) -> None:
    """With Consul, the supervisors cannot ask each other for free space."""
    cluster = start_cluster(2, election="consul", disks=small_disk)
    primary = cluster.primary
    for node in cluster.nodes:
        fill_disk(node.data, left=1 << 19)
    primary.wait_for_line("still the primary: All nodes may have this problem")
    assert primary.is_primary()
    assert [len(node.found("is the primary now.")) for node in cluster.nodes] == [1, 1]


@pytest.mark.exhaustive
def test_dropped_packets(start_cluster: MakeCluster) -> None:
    """The primary steps down before Consul gives its lease to the other node."""
    cluster = start_cluster(2, election="consul", network=True)
    old, new = cluster.primary, cluster.replica
    old.wait_for(old.node_file.has_valid_lease, "the supervisor knows the deadline")
    link = cluster.host(old), cluster.network.hosts[-1]
    cluster.network.fail(cut=cluster.network.directions(link, link))

    def has_changed() -> bool:
        found = [node for node in cluster.nodes if node.is_primary()]
        assert len(found) < 2
        return found == [new]

    cluster.wait_for(has_changed, "the other node is the primary")
    assert old.found("killing it")
    cluster.network.heal()
    old.wait_for(lambda: old.follows(new), "the old primary follows the new one")
