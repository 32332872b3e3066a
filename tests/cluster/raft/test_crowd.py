"""More visitors who write than the servers have threads, while nodes do not reach each other."""

from __future__ import annotations

import http.client
import threading
from collections.abc import Sequence
from contextlib import ExitStack

import pytest

from tests.cluster.raft.cluster import RaftCluster
from tests.cluster.raft.conftest import MakeCluster
from tests.cluster.raft.writers import PORT, Outcome, Writer, now
from tests.cluster.run.nodes import SupervisedNode
from tests.machine import wait_until
from tests.verdicts import check_duration

pytestmark = [pytest.mark.cluster, pytest.mark.raft]

WRITERS = 8  # on each node, whose server has 4 threads


class Reader:
    """Reads on one node all the time."""

    def __init__(self, cluster: RaftCluster, node: SupervisedNode) -> None:
        self.took: list[float] = []
        self.failed: list[str] = []
        self._cluster, self._host = cluster, cluster.host(node)
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._is_stopping = True
        self._thread.join()

    def _run(self) -> None:
        self._cluster.network.enter(self._host)
        while not self._is_stopping:
            began = now()
            connection = http.client.HTTPConnection(self._cluster.network.address(self._host), PORT, timeout=20)
            try:
                connection.request("GET", "/read/?visitor=&hold=0")
                if (status := connection.getresponse().status) != 200:
                    self.failed.append(str(status))
            except (OSError, http.client.HTTPException) as error:
                self.failed.append(repr(error))
            finally:
                connection.close()
            self.took.append(now() - began)


def start_writers(cluster: RaftCluster, nodes: Sequence[SupervisedNode], stack: ExitStack) -> list[Writer]:
    """Start WRITERS on each of these nodes, which stop with the stack."""
    writers = []
    for number in range(WRITERS * len(nodes)):
        node = nodes[number % len(nodes)]
        host = cluster.host(node)
        address = cluster.network.address(host)
        writer = Writer(node.name, 1000 + number, address, lambda host=host: cluster.network.enter(host))  # type: ignore[misc]
        stack.callback(writer.tell_stop)
        writers.append(writer)
    return writers


def seconds_until_all_write(cluster: RaftCluster, writers: Sequence[Writer], since: float) -> float:
    """Return how long after `since` each of these writers had had a write acknowledged."""

    def first(writer: Writer) -> float | None:
        ends = (write.ended for write in list(writer.writes) if write.outcome is Outcome.ACKNOWLEDGED)
        return next((end for end in ends if end > since), None)

    wait_until(lambda: all(map(first, writers)), "all have written", context=cluster.output)
    return max(first(writer) or 0.0 for writer in writers) - since


def test_reads_go_on_and_writes_resume(make_cluster: MakeCluster) -> None:
    with make_cluster(MAX_WAITING_REQUESTS=2) as cluster, ExitStack() as stack:
        cluster.network.isolate(*cluster.network.hosts)
        wait_until(lambda: cluster.mounted_primary() is None, "nobody is the primary", context=cluster.output)
        writers = start_writers(cluster, cluster.nodes, stack)
        readers = [Reader(cluster, node) for node in cluster.nodes]
        wait_until(lambda: all(sum(reader.took) > 2 * cluster.ttl for reader in readers), "they have read for a while")
        for reader in readers:
            reader.stop()
        healed = now()
        cluster.network.heal()
        took = seconds_until_all_write(cluster, writers, healed)
        slowest = max(max(reader.took) for reader in readers)
        print(f"slowest read {slowest:.2f} s, all have written after {took:.2f} s")
        assert not any(reader.failed for reader in readers)
        check_duration(slowest, below=3)
        check_duration(took, below=5)


def test_the_others_write_without_a_primary_that_was_cut_off(make_cluster: MakeCluster) -> None:
    """Each of their threads waits for its answer when that happens."""
    with make_cluster(FORWARDING_TIMEOUT=20) as cluster, ExitStack() as stack:
        primary, replicas = cluster.primary, cluster.replicas
        writers = start_writers(cluster, replicas, stack)
        seconds_until_all_write(cluster, writers, now())
        failed = now()
        cluster.network.isolate(cluster.host(primary))
        took = seconds_until_all_write(cluster, writers, failed + cluster.ttl)
        print(f"all have written {took:.2f} s after the old primary's lease")
        check_duration(took, below=10)
