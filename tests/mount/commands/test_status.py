"""litefs_status on a site's own LiteFS. tests/cluster/test_status.py has the nodes of litefs_run."""

import json
import os
import pty
import re
import signal
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest

from tests.support.cluster import Cluster
from tests.support.commands import reasons, start, status, status_json
from tests.support.fixtures import MakeCluster
from tests.support.machine import suspend, wait_until
from tests.support.node import DATABASE, Node
from tests.support.plain import make_file


@pytest.fixture
def trio(trio: Cluster) -> Cluster:
    """A healthy replica can send requests to the primary. With "replay", it needs no server for that."""
    for node in trio.nodes:
        node.litefs["FORWARDING"] = "replay"
    return trio


@contextmanager
def open_database(node: Node, name: str = DATABASE) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(node.database(name), isolation_level=None, timeout=10)) as connection:
        yield connection


def test_each_node_asks_only_itself(trio: Cluster) -> None:
    trio.nodes[2].kill()
    for node, role in zip(trio.nodes, ["primary", "replica"], strict=False):
        found = status_json(node)
        assert found["reasons"] == []
        (here,) = (it for it in found["nodes"] if it["positions"])
        assert (here["name"], here["here"], here["role"]) == (node.name, True, role)
        assert here["candidate"] is (role == "primary")
        assert here["positions"] == {DATABASE: str(node.position())}
    assert status_json(trio.replica)["nodes"][0]["primary"] == "node1"


def test_each_database_has_its_row(trio: Cluster) -> None:
    node = trio.primary
    make_file(node.database("other.sqlite3"), before="PRAGMA journal_mode = WAL")
    _, printed = status(node)
    assert re.search(rf"^node1 \(here\) +primary +yes +db\.sqlite3 +{node.position()}$", printed, re.M)
    assert re.search(rf"^ +other\.sqlite3 +{node.position('other.sqlite3')}$", printed, re.M)


def test_before_the_first_migration(node: Node) -> None:
    (found,) = status_json(node)["nodes"]
    assert (found["role"], found["positions"]) == ("primary", {})


def test_a_primary_that_is_gone(trio: Cluster) -> None:
    """With this MAX_LAG, only the lost connection can be the problem."""
    trio.primary.kill()
    (problem,) = wait_until(lambda: status_json(trio.replica, MAX_LAG=3600)["problems"], "the replica notices")
    assert (problem["id"], problem["node"]) == ("replica-behind", "node2")


@pytest.mark.slow
def test_a_primary_that_hangs(trio: Cluster) -> None:
    """LiteFS's replicas wait for it forever and log nothing."""
    suspend(trio.primary.pid)
    (reason,) = wait_until(lambda: reasons(trio.replica, MAX_LAG=3), "the lag grows")
    assert re.fullmatch(r"node2 lags \d+\.\d s behind \(MAX_LAG is 3 s\)\.", reason)


def test_a_replica_that_was_never_synchronised(make_cluster: MakeCluster) -> None:
    primary, replica = make_cluster(2, bare=True, FORWARDING="replay").nodes
    replica.start()
    wait_until(lambda: status_json(replica)["nodes"][0]["answers"], "the replica answers")
    assert status_json(replica)["nodes"][0]["lag"] is None
    code, printed = status(replica)
    assert code == 1
    assert re.search(r"^node2 \(here\) +replica +no +not connected$", printed, re.M)
    primary.start()
    make_file(primary.database())
    wait_until(lambda: not reasons(replica), "the replica has caught up")


@pytest.mark.exhaustive
def test_a_replica_that_a_reader_keeps_behind(trio: Cluster) -> None:
    """LiteFS cannot apply transactions during a read. The lag is healthy up to MAX_LAG."""
    replica = trio.replica
    with open_database(replica) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM t").fetchall()
        with open_database(trio.primary) as writer:
            writer.execute("INSERT INTO t DEFAULT VALUES")

        wait_until(lambda: status_json(replica)["nodes"][0]["lag"] > 2, "the replica lags")
        found = status_json(replica)
        assert found["reasons"] == []
        assert found["nodes"][0]["positions"][DATABASE] < str(trio.primary.position())
        (reason,) = reasons(replica, MAX_LAG=2)
        assert re.fullmatch(r"node2 lags \d+\.\d s behind \(MAX_LAG is 2 s\)\.", reason)
    wait_until(lambda: not reasons(replica, MAX_LAG=2), "the replica has caught up")


class Watching:
    """litefs_status --watch in its own terminal."""

    def __init__(self, node: Node, *arguments: str) -> None:
        self._terminal, end = pty.openpty()
        self.process = start(node, "litefs_status", "--watch", *arguments, env={"TERM": "xterm"}, stdin=end, stdout=end)
        os.close(end)
        self.printed = ""

    def __enter__(self) -> Watching:
        self._reader = threading.Thread(target=self._read)
        self._reader.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.process.kill()
        self.process.communicate()
        self._reader.join()
        os.close(self._terminal)

    def _read(self) -> None:
        # Reading fails with EIO when all programs of the terminal have ended.
        with suppress(OSError):
            while data := os.read(self._terminal, 65536):
                self.printed += data.decode()

    def interrupt(self) -> int:
        """Press Ctrl-C and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        _, errors = self.process.communicate(timeout=20)
        assert errors == ""
        return self.process.returncode


CLEAR = "\x1b[H\x1b[J"


def test_watching(trio: Cluster) -> None:
    with Watching(trio.nodes[0]) as watching:
        wait_until(lambda: watching.printed.count(CLEAR) >= 2, "it draws twice", context=lambda: watching.printed)
        screen = watching.printed.split(CLEAR)[1]
        assert screen.count("node1 (here)") == 1
        assert "\x1b[32;1mHealthy.\x1b[0m" in screen
        trio.nodes[0].kill()
        wait_until(lambda: "\x1b[31;1mNot healthy:\x1b[0m" in watching.printed, "it notices")
        trio.nodes[0].start()
        wait_until(lambda: "Healthy." in watching.printed.split("Not healthy:")[-1], "it notices again")
        assert watching.interrupt() == 0
        assert "Traceback" not in watching.printed


@pytest.mark.exhaustive
def test_watching_exits_with_the_last_status(trio: Cluster) -> None:
    trio.nodes[0].kill()
    with Watching(trio.nodes[0], "--no-color") as watching:
        wait_until(lambda: "Not healthy:" in watching.printed, "it draws")
        assert watching.interrupt() == 1
        assert "\x1b[" not in watching.printed.replace(CLEAR, "")


@pytest.mark.exhaustive
def test_watching_with_json_prints_a_line_each_second(trio: Cluster) -> None:
    with Watching(trio.nodes[0], "--format", "json") as watching:
        wait_until(lambda: watching.printed.count("\n") >= 2, "it prints two lines")
        assert watching.interrupt() == 0
        assert all(json.loads(line)["healthy"] for line in watching.printed.splitlines() if line.startswith("{"))
