from __future__ import annotations

import json
import os
import pty
import re
import signal
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.test import override_settings

from tests.support.cluster import Cluster
from tests.support.commands import start
from tests.support.fixtures import MakeCluster
from tests.support.machine import suspend, wait_until
from tests.support.node import DATABASE, Node
from tests.support.plain import make_file


def status(node: Node, *arguments: str, **litefs: Any) -> tuple[int, str]:
    """Return the exit code and output of litefs_status on that node."""
    stdout = StringIO()
    with override_settings(LITEFS={**node.litefs, **litefs}):
        try:
            call_command("litefs_status", *arguments, stdout=stdout)
        except SystemExit as end:
            return int(str(end.code)), stdout.getvalue()
    return 0, stdout.getvalue()


def answer(node: Node, **litefs: Any) -> dict[str, Any]:
    code, printed = status(node, "--format", "json", **litefs)
    found: dict[str, Any] = json.loads(printed)
    assert code == (0 if found["healthy"] else 1)
    assert found["healthy"] is not bool(found["reasons"])
    return found


def reasons(node: Node, **litefs: Any) -> list[str]:
    return list(answer(node, **litefs)["reasons"])


@contextmanager
def open_database(node: Node, name: str = DATABASE) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(node.database(name), isolation_level=None, timeout=10)) as connection:
        yield connection


def test_a_healthy_cluster(trio: Cluster) -> None:
    for node in trio.nodes:
        found = answer(node)
        assert found["reasons"] == []
        assert [it["name"] for it in found["nodes"]] == ["node1", "node2", "node3"]
        assert [it["name"] for it in found["nodes"] if it["here"]] == [node.name]
        assert [it["role"] for it in found["nodes"]] == ["primary", "replica", "replica"]
        assert [it["candidate"] for it in found["nodes"]] == [True, False, False]
        assert {it["primary"] for it in found["nodes"]} == {"node1"}
        assert {it["positions"][DATABASE] for it in found["nodes"]} == {str(node.position())}
        assert found["nodes"][0]["lag"] == 0
        # The primary sends a heartbeat every second.
        assert all(0 < it["lag"] < 5 for it in found["nodes"][1:])
        assert re.fullmatch("LFSC[0-9A-F]{16}", found["nodes"][0]["cluster_id"])
        assert len({it["cluster_id"] for it in found["nodes"]}) == 1


def test_as_a_table(trio: Cluster) -> None:
    code, printed = status(trio.nodes[1])
    position = re.escape(str(trio.nodes[0].position()))
    assert code == 0
    assert re.fullmatch(
        r"NODE +ROLE +CANDIDATE +LAG +DATABASE +POSITION\n"
        rf"node1 +primary +yes +db\.sqlite3 +{position}\n"
        rf"node2 \(here\) +replica +no +\d\.\d\d\d s +db\.sqlite3 +{position}\n"
        rf"node3 +replica +no +\d\.\d\d\d s +db\.sqlite3 +{position}\n"
        r"\nLAG is the time since a replica last heard from its primary\. Up to 1 s is normal\.\n"
        r"\nHealthy\.\n",
        printed,
    )


def test_each_database_has_its_row(trio: Cluster) -> None:
    make_file(trio.primary.database("other.sqlite3"), before="PRAGMA journal_mode = WAL")
    trio.wait_equal(DATABASE, "other.sqlite3")
    _, printed = status(trio.nodes[0])
    assert len(re.findall(rf"^ +other\.sqlite3 +{trio.nodes[0].position('other.sqlite3')}$", printed, re.M)) == 3


def test_before_the_first_migration(bare_cluster: Cluster) -> None:
    with override_settings(DATABASE_ROUTERS=[]):
        found = answer(bare_cluster.nodes[0])
    assert all(not node["positions"] for node in found["nodes"])


@pytest.mark.slow
def test_a_busy_cluster_is_healthy(trio: Cluster) -> None:
    """The nodes are asked at different times. Writes in between are not a difference."""
    done = threading.Event()

    def write() -> None:
        with open_database(trio.primary) as connection:
            while not done.is_set():
                connection.execute("INSERT INTO t DEFAULT VALUES")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        found = [answer(trio.nodes[1]) for _ in range(20)]
    finally:
        done.set()
        writer.join()
    assert [it["reasons"] for it in found] == [[]] * 20
    assert len({it["nodes"][0]["positions"][DATABASE] for it in found}) > 1


def test_a_replica_that_is_gone(trio: Cluster) -> None:
    gone = trio.nodes[2]
    gone.kill()
    said = f"http://127.0.0.1:{gone.http_port}/info did not answer: Connection refused."
    assert reasons(trio.nodes[0]) == [f"node3: {said}"]
    _, printed = status(trio.nodes[0])
    assert re.search(r"^node3 +no answer$", printed, re.M)


@pytest.mark.exhaustive
def test_a_replica_that_hangs(trio: Cluster) -> None:
    hanging = trio.nodes[2]
    suspend(hanging.pid)
    said = f"http://127.0.0.1:{hanging.http_port}/info did not answer within 2 s."
    assert reasons(trio.nodes[0]) == [f"node3: {said}"]


def test_a_primary_that_is_gone(trio: Cluster) -> None:
    trio.nodes[0].kill()
    first, second = reasons(trio.nodes[1])
    assert first.startswith("node1: ")
    assert second == "No node is primary."


@pytest.mark.slow
def test_a_primary_that_hangs(trio: Cluster) -> None:
    """LiteFS's replicas wait for it forever and log nothing."""
    suspend(trio.nodes[0].pid)
    assert reasons(trio.nodes[1])[1:] == ["The primary, node1, does not answer in time."]

    def lag() -> float:
        return float(min(node["lag"] for node in answer(trio.nodes[1])["nodes"][1:]))

    wait_until(lambda: lag() > 3, "the lag of both replicas grows")


def test_a_replica_that_was_never_synchronised(make_cluster: MakeCluster) -> None:
    primary, replica = make_cluster(2, bare=True).nodes
    replica.start()
    wait_until(lambda: not reasons(replica)[0].startswith("node2"), "the replica answers")
    assert [node["lag"] for node in answer(replica)["nodes"]] == [None, None]
    _, printed = status(replica)
    assert re.search(r"^node2 \(here\) +replica +no +not connected$", printed, re.M)
    primary.start()
    wait_until(lambda: not any("node2" in it for it in reasons(replica)), "the replica has caught up")


@pytest.mark.exhaustive
def test_a_replica_that_a_reader_keeps_behind(trio: Cluster) -> None:
    """LiteFS cannot apply transactions during a read. The lag is healthy up to MAX_LAG."""
    with open_database(trio.nodes[1]) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM t").fetchall()
        with open_database(trio.primary) as writer:
            writer.execute("INSERT INTO t DEFAULT VALUES")

        wait_until(lambda: answer(trio.nodes[0])["nodes"][1]["lag"] > 2, "the replica lags")
        found = answer(trio.nodes[0])
        assert found["reasons"] == []
        behind, here = (found["nodes"][index]["positions"][DATABASE] for index in (1, 0))
        assert behind < here
        (reason,) = reasons(trio.nodes[0], MAX_LAG=2)
        assert re.fullmatch(r"node2 lags \d+\.\d s behind \(MAX_LAG is 2 s\)\.", reason)
    wait_until(lambda: not reasons(trio.nodes[0], MAX_LAG=2), "the replica has caught up")


def test_two_clusters_by_mistake(tmp_path: Path) -> None:
    with Cluster(tmp_path / "a", 1, bare=True) as one, Cluster(tmp_path / "b", 1, bare=True) as two:
        found = reasons(one.primary, NODES={"node1": one.primary.member, "node2": two.primary.member})
    assert found[0].startswith("The nodes belong to different clusters: LFSC")
    assert found[1] == "More than one node is primary: node1, node2."


def test_a_foreign_node_is_not_connected(trio: Cluster, make_cluster: MakeCluster, tmp_path: Path) -> None:
    """A node whose settings name another primary."""
    lonely = make_cluster(2, tmp_path / "lonely", bare=True).nodes[1]
    lonely.start()
    nodes = {**trio.nodes[0].litefs["NODES"], "lonely": lonely.member}
    expected = {"lonely has not been in sync since its LiteFS started.", f"{DATABASE} is missing on lonely."}
    wait_until(lambda: expected <= set(reasons(trio.nodes[0], NODES=nodes)), "it is missing")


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
        trio.nodes[2].kill()
        wait_until(lambda: "\x1b[31;1mNot healthy:\x1b[0m" in watching.printed, "it notices")
        trio.nodes[2].start()
        wait_until(lambda: "Healthy." in watching.printed.split("Not healthy:")[-1], "it notices again")
        assert watching.interrupt() == 0
        assert "Traceback" not in watching.printed


@pytest.mark.exhaustive
def test_watching_exits_with_the_last_status(trio: Cluster) -> None:
    trio.nodes[2].kill()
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
