"""Switchovers and failovers while visitors write and read on all nodes."""

from __future__ import annotations

import os
import re
import signal
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from litefs_django._litefs.peers.control import ask
from tests.cluster.consul import ConsulAgent
from tests.cluster.forwarding.site import SERVERS, Site
from tests.cluster.forwarding.visitors import Visitors
from tests.cluster.run.nodes import DATABASE, SupervisedNode, elected_nodes, wait_equal
from tests.machine import wait_until

# Use LITEFS_TEST_REQUESTS=10000 for a long run.
REQUESTS = int(os.environ.get("LITEFS_TEST_REQUESTS", "900"))
CHANGES, KILLS = 10, 5
UNKNOWN = r"litefs_django\.exceptions\.CommitOutcomeUnknown: "


class SupervisedCluster:
    """Three nodes under litefs_run, with their own Consul. The application servers run separately."""

    def __init__(self, directory: Path, binary: Path, consul_binary: Path) -> None:
        self.consul = ConsulAgent(directory / "consul", consul_binary)
        lease = {
            "LEADER_ELECTION": "consul",
            "CONSUL": {"URL": self.consul.url, "KEY": "litefs"},
            "LITEFS_YML": {"lease": {"reconnect-delay": "100ms", "consul": {"lock-delay": "1ms"}}},
        }
        self.nodes = elected_nodes(3, directory, binary, lease)

    def __enter__(self) -> SupervisedCluster:
        with ExitStack() as failure:
            failure.callback(self.consul.clean_up)
            self.consul.start()
            for node in self.nodes:
                failure.enter_context(node)
                node.start_and_wait()
            self.wait_settled()
            self._stack = failure.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    @property
    def primary(self) -> SupervisedNode:
        (primary,) = (node for node in self.nodes if node.is_primary())
        return primary

    @property
    def replicas(self) -> list[SupervisedNode]:
        primary = self.primary
        return [node for node in self.nodes if node is not primary]

    def wait_settled(self) -> None:
        """Wait until one node is primary and the others follow it."""

        def settled() -> bool:
            primaries = [node for node in self.nodes if node.is_primary()]
            return len(primaries) == 1 and all(
                node is primaries[0] or node.follows(primaries[0]) for node in self.nodes
            )

        self.nodes[0].wait_for(settled, "one node is primary, and the others follow it")

    def wait_equal(self, *names: str) -> None:
        for name in names or (DATABASE,):
            wait_equal(self.nodes, name)

    def kill_primary(self) -> int:
        """Kill LiteFS on the primary with SIGKILL, and expire its lease once the supervisor has restarted LiteFS.

        Return the number of transactions that the new primary lacks, because LiteFS replicates asynchronously.
        """
        killed = self.primary
        generation = killed.node_file.generation()
        killed.litefs_process().send_signal(signal.SIGKILL)
        killed.wait_for(lambda: killed.is_up() and killed.node_file.generation() != generation, "LiteFS is back")
        reached = {node.name: last_transaction(node) for node in self.nodes}
        self.consul.expire("litefs")
        self.wait_settled()
        return reached[killed.name] - reached[self.primary.name]


def last_transaction(node: SupervisedNode) -> int:
    """Return the TXID of the last LTX file of a node."""
    return max(int(path.stem.split("-")[1], 16) for path in (node.data / "dbs" / DATABASE / "ltx").glob("*.ltx"))


@pytest.fixture(params=SERVERS)
def site(
    request: pytest.FixtureRequest, tmp_path: Path, litefs_binary: Path, consul_binary: Path
) -> Iterator[tuple[SupervisedCluster, Site]]:
    with (
        SupervisedCluster(tmp_path, litefs_binary, consul_binary) as cluster,
        Site(cluster, request.param, tmp_path, FORWARDING_TIMEOUT=25) as site,  # type: ignore[arg-type]
    ):
        yield cluster, site


@pytest.mark.cluster
@pytest.mark.consul
@pytest.mark.timeout(1200)
@pytest.mark.exhaustive  # test_rolling.py and the soak test do this with Raft
def test_mixed_requests(site: tuple[SupervisedCluster, Site]) -> None:
    """No request fails during a switchover. After a kill only requests fail that were committing."""
    cluster, pages = site
    visitors = Visitors(pages, REQUESTS)

    def wait_for_requests(step: int) -> None:
        due = REQUESTS * step // (CHANGES + KILLS + 2)
        wait_until(lambda: visitors.seen.requests >= due, "the next requests", timeout=300, context=pages.logs)

    lost = 0
    visitors.start()
    try:
        for change in range(CHANGES):
            wait_for_requests(change + 1)
            target = cluster.replicas[change % 2]
            ask(cluster.primary.run_path, "promote", timeout=30, node=target.name)
            cluster.wait_settled()
        wait_for_requests(CHANGES + 1)
        planned = dict(visitors.seen.statuses)
        for kill in range(KILLS):
            wait_for_requests(CHANGES + 1 + kill)
            lost += cluster.kill_primary()
    except BaseException:
        visitors.cut_short()
        visitors.stop()
        raise
    seen = visitors.stop()
    cluster.wait_equal()
    print(
        f"{seen.requests} requests, {len(seen.acknowledged)} writes, {planned}, then {seen.statuses}, "
        f"{lost} transactions never replicated, slowest {seen.slowest:.2f} s"
    )
    assert [node.process and node.process.poll() for node in pages.nodes] == [None] * 3, "a server has died"
    found = Counter(pages.primary.fetch("GET", "/authors/").json["names"])
    assert max(found.values()) == 1
    assert set(found) <= {*seen.acknowledged, *seen.unknown}
    missing = [name for name in seen.acknowledged if name not in found]
    assert len(missing) <= lost
    assert [miss for miss in seen.missed if miss[0] not in missing] == []
    assert set(planned) == {200}
    # Only requests that were in COMMIT may fail. Those waiting for the writer lock must succeed.
    assert set(seen.statuses) <= {200, 500}
    output = "\n".join(node.output() for node in pages.nodes)
    assert seen.statuses.get(500, 0) <= len(re.findall(f"^{UNKNOWN}", output, re.MULTILINE))
