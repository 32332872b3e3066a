"""The guarantees hold while visitors read: LiteFS gets its lock to reconnect, and to change its role."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from litefs_django.cluster.peers.control import ask
from litefs_django.ipc.node_file import NOT_WAITING
from litefs_django.litefs.api import LiteFSClient
from tests.faults.actions import open_transaction, write_megabytes
from tests.faults.table import ALLOWANCE
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.history import longest_pause
from tests.support.messages import NO_STANDBY
from tests.support.node import DATABASE, Node
from tests.support.readers import Readers
from tests.support.traffic import Traffic
from tests.support.verdicts import check_duration
from tests.support.visitor import Visitor, now

CATCH_UP = 25  # seconds; later, the supervisor would restart the LiteFS of a replica that stalls

_READ = """
import signal, sqlite3, sys
connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)
connection.execute("BEGIN")
connection.execute("SELECT * FROM sqlite_master").fetchall()
print("open", flush=True)
signal.pause()
"""


@contextmanager
def read_without_backend(node: Node) -> Iterator[None]:
    """Keep a transaction open, as in dbshell."""
    with node.popen([sys.executable, "-c", _READ, str(node.database())], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"
            yield
        finally:
            process.kill()


def add_rows(cluster: Cluster) -> None:
    """A loop over fewer rows would end its query at once."""
    for _ in range(4):
        assert Visitor().tag(cluster.primary).status == 200
    cluster.wait_equal()


def crowd_on(node: Node) -> Readers:
    """Return readers that leave no gap by chance."""
    return Readers([node], count=6, seconds=(0.3, 0.6), kinds=["atomic"])


def slowest(readers: Readers, since: float) -> float:
    return max(page.ended - page.began for page in readers.served(since))


def test_the_primary_dies(hosts: Cluster) -> None:
    add_rows(hosts)
    primary, standby = hosts.primary, hosts.standby
    with Readers(hosts.replicas) as readers, Traffic(hosts.replicas) as traffic, traffic.disturbed() as died:
        primary.kill("all")
        resumed = traffic.wait_for_writes([standby])
        check_duration(resumed.ended - died, below=4 + ALLOWANCE)
        readers.wait_for_pages()
        assert not standby.found(NO_STANDBY)
        assert not any(node.found("accept-data-loss") for node in hosts.nodes)
        assert {page.status for page in readers.pages} == {200}
        hosts.start()
    traffic.check(hosts)


def test_a_switchover(hosts: Cluster) -> None:
    add_rows(hosts)
    with Readers(hosts.nodes) as readers, Traffic([hosts.replica]) as traffic:
        for _ in range(2):
            hosts.promote(hosts.replicas[-1])
            traffic.wait_for_writes()
    traffic.check(hosts)
    assert not any(node.found(NO_STANDBY) for node in hosts.nodes)
    assert {page.status for page in readers.pages} == {200}
    check_duration(longest_pause(traffic.writes()), below=1.5 + ALLOWANCE)


@pytest.mark.exhaustive
def test_a_transaction_waits_when_the_stream_ends(hosts: Cluster) -> None:
    """LiteFS notices the new primary only after it has applied the transaction. No write waits for this replica."""
    primary, standby = hosts.primary, hosts.standby
    (replica,) = hosts.others(primary, standby)
    with crowd_on(replica):
        with read_without_backend(replica):
            assert Visitor().tag(primary).status == 200
            ask(primary.run_path, "promote", timeout=60, node=standby.name)
            hosts.wait_settled(among=[primary, standby])
            assert Visitor().tag(standby).status == 200
        hosts.wait_for(lambda: replica.position() == standby.position(), "the replica has caught up", CATCH_UP)


@pytest.mark.exhaustive
def test_long_reads_are_no_reason_to_write_alone(hosts: Cluster) -> None:
    """The primary can send only 4 MB ahead of the LiteFS of its only replica."""
    primary, standby = hosts.primary, hosts.standby
    assert hosts.others(primary, standby)[0].stop() == 0
    with Traffic([primary]) as traffic, traffic.disturbed(), open_transaction(standby) as reading:
        write_megabytes(primary, 5)
        assert "ReadCanceled" in reading.communicate(timeout=15)[0]
    assert not primary.found(NO_STANDBY)
    hosts.start()
    traffic.check(hosts)


@pytest.mark.exhaustive
def test_a_read_that_cannot_be_canceled(hosts: Cluster) -> None:
    """The standby says why it cannot take over, and restarts LiteFS. Its spool has what LiteFS has not applied."""
    primary, standby = hosts.primary, hosts.standby
    (replica,) = hosts.others(primary, standby)
    with Traffic([replica]) as traffic, traffic.disturbed(), read_without_backend(standby):
        traffic.wait_for_writes()
        primary.kill("all")
        standby.wait_for_line("LiteFS waits for a read to end")
        status = json.dumps(replica.report()["problems"])
        assert f"{standby.name}: this node can neither become the primary" in status
        assert traffic.wait_for_writes().by == standby.name
        assert standby.found(f"{DATABASE} from the spool")
        assert "accept-data-loss" not in status + "".join(replica.lines)
        hosts.start()
    traffic.check(hosts)


def test_pages_do_not_wait_for_a_long_read(hosts: Cluster) -> None:
    replica = hosts.replica
    with Traffic([hosts.primary]) as traffic, open_transaction(replica):
        traffic.wait_for_writes(since=now() + 2)
        with Readers([replica], seconds=(0, 0)) as readers:
            # A pause would recur within ten seconds.
            traffic.wait_for_writes(since=now() + 10)
    check_duration(slowest(readers, since=0), below=1)


@pytest.mark.exhaustive
def test_no_stream_outlasts_an_outage(hosts: Cluster) -> None:
    """LiteFS hands its role to any stream of the target."""
    primary, replica = hosts.primary, hosts.others(hosts.primary, hosts.standby)[0]
    litefs = LiteFSClient(f"http://{primary.node_file.litefs_address()}")

    def count_streams() -> int:
        with primary.on_host():
            return int(re.findall(rb"^litefs_http_stream_count (\d+)", litefs.metrics(), re.MULTILINE)[0])

    hosts.network.isolate(hosts.host(replica))
    with Traffic([primary]) as traffic:
        # The primary's kernel has slowed its retries down by then.
        traffic.wait_for_writes(since=now() + 7)
        hosts.network.heal()
    hosts.wait_equal()
    assert count_streams() == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [{}, {"election": "static"}], ids=str)
def test_reads_without_a_primary(start_cluster: MakeCluster, options: dict[str, Any]) -> None:
    """LiteFS needs its lock after each attempt to connect. Readers make room only if the attempt can succeed."""
    cluster = start_cluster(2, server="gunicorn", **options)
    add_rows(cluster)
    primary, replica = cluster.primary, cluster.replica
    with Readers([replica]) as readers:
        primary.kill("all")
        died = now()
        cluster.wait_for(lambda: readers.served(died + 5), "the lease has expired")
        waits = set()

        def has_served_more() -> bool:
            waits.add(replica.node_file.waiting_since())
            return bool(readers.served(died + 8))

        cluster.wait_for(has_served_more, "more pages are served")
        assert max(waits) <= NOT_WAITING

        cluster.start()
        assert Visitor().tag(replica).status == 200
        cluster.wait_equal()
