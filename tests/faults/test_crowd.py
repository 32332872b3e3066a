"""More visitors who write than the servers have threads, while nodes do not reach each other."""

import time
from functools import partial

import pytest

from tests.faults.rounds import LEASE_TTL, THREADS
from tests.support.cluster import Cluster
from tests.support.node import Node
from tests.support.traffic import Traffic
from tests.support.verdicts import check_duration
from tests.support.visitor import Visitor, now

WRITERS = THREADS + 4  # on each node


def start_writers(traffic: Traffic, nodes: list[Node]) -> list[float]:
    """Each of them repeats its write until it succeeds, and then adds the time to the list."""
    saved = []

    def write(node: Node) -> None:
        while Visitor().tag(node).status != 200:
            if traffic.stopping.wait(0.3):
                return
        saved.append(now())

    for node in nodes * WRITERS:
        traffic.in_thread(partial(write, node))
    return saved


def test_reads_go_on_and_writes_resume(hosts: Cluster) -> None:
    hosts.network.isolate(*hosts.network.hosts)
    hosts.wait_for(lambda: not any(node.is_primary() for node in hosts.nodes), "nobody is the primary")
    with Traffic(hosts.nodes, lambda _, node: Visitor().read(node)) as traffic:
        saved = start_writers(traffic, hosts.nodes)
        time.sleep(LEASE_TTL + 1)  # longer than a read may take
        healed = now()
        hosts.network.heal()
        hosts.wait_for(lambda: len(saved) == 3 * WRITERS, "all have written")
    reads = [read for read in traffic.visits if read.began < healed]
    assert {read.status for read in reads} == {200}
    check_duration(max(read.ended - read.began for read in reads), below=3)
    check_duration(max(saved) - healed, below=5)


@pytest.mark.exhaustive
def test_the_others_write_without_a_primary_that_was_cut_off(hosts: Cluster) -> None:
    """Each of their threads has a connection to it, and waits for its answer."""
    primary, replicas = hosts.primary, hosts.replicas
    with Traffic(replicas * WRITERS, pause=0.05) as traffic:
        hosts.wait_for(lambda: len({write.visitor for write in traffic.acknowledged()}) >= 2 * WRITERS, "all write")
        failed = now()
        hosts.network.isolate(hosts.host(primary))
        traffic.pause = 0.5
        saved = start_writers(traffic, replicas)
        hosts.wait_for(lambda: len(saved) == 2 * WRITERS, "all have written")
    ends = [*saved, *(visit.ended for visit in traffic.visits if visit.status in (200, 500, 503, 504))]
    check_duration(max(ends) - failed, below=LEASE_TTL + 10)
    check_duration(now() - failed, below=35)  # a response that had begun ends by TCP's keep-alive, after 25 s
    hosts.network.heal()
