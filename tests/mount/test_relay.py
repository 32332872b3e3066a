"""Real LiteFS that replicates through two relays."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from litefs_django.cluster.peers.certificates import issue
from litefs_django.system.mutual_tls import API
from tests.support.cluster import Cluster
from tests.support.fixtures import MakeCluster
from tests.support.machine import SECRET
from tests.support.node import Node
from tests.support.plain import make_file, names_everywhere, names_on, write
from tests.support.relays import RelayProcess


@pytest.fixture
def pair(make_cluster: MakeCluster) -> Cluster:
    return make_cluster(2, bare=True)


@pytest.fixture
def relays(pair: Cluster) -> Iterator[list[RelayProcess]]:
    """A relay on the `port` of each node. The replica has received a database through both."""
    members = {node.name: f"127.0.0.1:{node.port}" for node in pair.nodes}
    with ExitStack() as stack:
        relays = [stack.enter_context(RelayProcess(node.name, members, node.http_port)) for node in pair.bare_nodes]
        for relay in relays:
            relay.tell("holder", "node1")
        address, port = relays[1].addresses["node1"]
        pair.bare_nodes[1].yml["lease"]["advertise-url"] = f"http://{address}:{port}"
        pair.start()
        make_file(pair.primary.database(), "first", size=1_000_000)
        assert names_everywhere(pair) == ["first"]
        yield relays


def insert(pair: Cluster) -> None:
    write(pair.primary, "INSERT INTO t (name, filler) VALUES ('next', randomblob(1000000))")


@contextmanager
def losing_its_stream(replica: Node, times: int = 1) -> Iterator[None]:
    """Wait after the block until LiteFS has lost or failed to open its stream. Only its log shows that."""
    replica.forget_output()
    yield
    replica.wait_for_line("disconnected from primary", times)


@pytest.mark.slow
def test_litefs_connects_again_after_a_cut(pair: Cluster, relays: list[RelayProcess]) -> None:
    for relay in relays:
        with losing_its_stream(pair.replica):
            relay.tell("cut", "node1")
        insert(pair)
        pair.wait_equal()
    assert names_everywhere(pair) == ["first", "next", "next"]


@pytest.mark.slow
@pytest.mark.usefixtures("relays")
def test_stream_is_cut_while_litefs_is_stopped(pair: Cluster) -> None:
    """Its kernel still accepts connections."""
    with pair.primary.paused("litefs"), losing_its_stream(pair.replica):
        pass
    insert(pair)
    pair.wait_equal()


@pytest.mark.slow
@pytest.mark.usefixtures("relays")
def test_request_after_a_bare_line_feed_is_not_forwarded(pair: Cluster) -> None:
    """LiteFS accepts it as the end of a line, and so as the end of the first request."""
    with (
        socket.create_connection(("127.0.0.1", pair.primary.port), timeout=10) as connection,
        issue("node2", (SECRET,)).client_context(API).wrap_socket(connection) as relay,
    ):
        relay.sendall(b"GET /info HTTP/1.1\r\nHost: x\n\nGET /export?name=db.sqlite3 HTTP/1.1\r\nHost: x\r\n\r\n")
        answer = b"".join(iter(lambda: relay.recv(1 << 16), b""))
    assert b"isPrimary" in answer
    assert b"SQLite format" not in answer


@pytest.mark.slow
def test_nothing_arrives_from_a_primary_that_has_lost_the_lease(pair: Cluster, relays: list[RelayProcess]) -> None:
    for relay in relays:
        relay.tell("holder", "node2")
        relay.tell("cut", "node1")
    with losing_its_stream(pair.replica, times=3):
        insert(pair)
    assert names_on(pair.replica) == ["first"]
    for relay in relays:
        relay.tell("holder", "node1")
    assert names_everywhere(pair) == ["first", "next"]
