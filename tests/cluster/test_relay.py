"""Real LiteFS that replicates through two relays."""

from __future__ import annotations

import socket
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

from litefs_django._litefs.config import generate
from litefs_django._litefs.peers.certificates import issue
from litefs_django._litefs.peers.identity import API
from tests.cluster.nodes import DATABASE, LiteFSNode, StaticCluster, wait_for
from tests.machine import SECRET, free_ports, suspend
from tests.relays import RelayProcess

pytestmark = pytest.mark.cluster


class RelayedNode(LiteFSNode):
    """A node whose LiteFS finds the primary at `address` instead of the address in the settings."""

    address: tuple[str, int]

    def _write_config(self) -> None:
        content = generate.ConfigGenerator(self.settings).config
        content["lease"]["advertise-url"] = "http://{}:{}".format(*self.address)
        self._config.write_text(generate.render(content))


class RelayedCluster(StaticCluster):
    """Two nodes. The second one's LiteFS reaches the first one's through both relays."""

    def __init__(self, directory: Path, binary: Path) -> None:
        super().__init__(2, directory, binary)
        primary, replica = self.nodes
        self.replica = RelayedNode(replica.litefs, directory / replica.name, binary)
        self.nodes[1] = self.replica
        members = {node.name: f"127.0.0.1:{port}" for node, port in zip(self.nodes, free_ports(2), strict=True)}
        self.members = members
        self.relays = [RelayProcess(node.name, members, node.http_port) for node in (primary, self.replica)]
        self._running = ExitStack()

    def start(self) -> None:
        for relay in self.relays:
            self._running.enter_context(relay)
        self.grant("node1")
        self.replica.address = self.relays[1].addresses["node1"]
        super().start()

    def clean_up(self) -> None:
        with self._running:
            super().clean_up()

    def grant(self, name: str) -> None:
        """Tell the relays which node holds the lease."""
        for relay in self.relays:
            relay.tell("holder", name)

    def write(self) -> None:
        with closing(sqlite3.connect(self.primary.database(), isolation_level=None)) as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS t (x)")
            connection.execute("INSERT INTO t VALUES (randomblob(1000000))")

    def rows(self) -> int:
        """Return the number of rows on the replica."""
        with closing(sqlite3.connect(f"file:{self.replica.database()}?mode=ro", uri=True)) as connection:
            count: int = connection.execute("SELECT count(*) FROM t").fetchone()[0]
            return count


@pytest.fixture
def cluster(tmp_path: Path, litefs_binary: Path) -> Iterator[RelayedCluster]:
    with RelayedCluster(tmp_path, litefs_binary) as cluster:
        yield cluster


def test_data_arrives_and_litefs_connects_again_after_a_cut(cluster: RelayedCluster) -> None:
    cluster.write()
    cluster.wait_equal(DATABASE)
    assert cluster.rows() == 1
    for relay in cluster.relays:
        disconnections = cluster.replica.log.read_text().count("disconnected from primary")
        relay.tell("cut", "node1")
        wait_for(
            lambda seen=disconnections: cluster.replica.log.read_text().count("disconnected from primary") > seen,  # type: ignore[misc]
            "LiteFS has lost its stream",
            cluster.nodes,
        )
        cluster.write()
        cluster.wait_equal(DATABASE)
    assert cluster.rows() == 3


@pytest.mark.slow
def test_stream_is_cut_while_litefs_is_stopped(cluster: RelayedCluster) -> None:
    """Its kernel still accepts connections."""
    cluster.write()
    cluster.wait_equal(DATABASE)
    process = psutil.Process(cluster.primary.pid)
    suspend(process.pid)
    try:
        wait_for(
            lambda: "disconnected from primary" in cluster.replica.log.read_text(),
            "LiteFS has lost its stream",
            cluster.nodes,
        )
    finally:
        process.resume()
    cluster.write()
    cluster.wait_equal(DATABASE)


def test_request_after_a_bare_line_feed_is_not_forwarded(cluster: RelayedCluster) -> None:
    """LiteFS accepts it as the end of a line, and so as the end of the first request."""
    cluster.write()
    host, _, port = cluster.members["node1"].partition(":")
    with (
        socket.create_connection((host, int(port)), timeout=10) as connection,
        issue("node2", (SECRET,)).client_context(API).wrap_socket(connection) as relay,
    ):
        relay.sendall(b"GET /info HTTP/1.1\r\nHost: x\n\nGET /export?name=db.sqlite3 HTTP/1.1\r\nHost: x\r\n\r\n")
        answer = b"".join(iter(lambda: relay.recv(1 << 16), b""))
    assert b"isPrimary" in answer
    assert b"SQLite format" not in answer


def test_nothing_arrives_from_a_primary_that_has_lost_the_lease(cluster: RelayedCluster) -> None:
    cluster.write()
    cluster.wait_equal(DATABASE)
    cluster.grant("node2")
    for relay in cluster.relays:
        relay.tell("cut", "node1")
    cluster.write()
    refused = cluster.replica.log.read_text().count("\n")
    wait_for(lambda: cluster.replica.log.read_text().count("\n") > refused + 3, "LiteFS tries again", cluster.nodes)
    assert cluster.rows() == 1
    cluster.grant("node1")
    cluster.wait_equal(DATABASE)
    assert cluster.rows() == 2
