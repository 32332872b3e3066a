"""The check of a database's files while a real LiteFS changes them."""

import random
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.backup import snapshot
from litefs_django.litefs import page_checksums
from litefs_django.supervisor.watches import damaged_database
from litefs_django.supervisor.watches.damaged_database import Verdict, check
from tests.support.cluster import Cluster
from tests.support.damage import DAMAGE, TABLES, execute, flip
from tests.support.machine import wait_until
from tests.support.node import DATABASE, Node

# Transactions of many sizes. Some spill into the files before they are rolled back, and the WAL is reset often.
WRITE = """
import random, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.executescript("PRAGMA cache_size = 5; PRAGMA wal_autocheckpoint = 50")
while True:
    connection.execute("BEGIN IMMEDIATE")
    size = random.choice([10, 10, 5000, 100_000])
    connection.execute("REPLACE INTO t (rowid, value) VALUES (?, randomblob(?))", (random.randrange(100), size))
    connection.execute(random.choice(["COMMIT", "COMMIT", "ROLLBACK"]))
"""


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(damaged_database, "_PAUSE", 0.0)


def files(node: Node) -> Path:
    return node.data / "dbs" / DATABASE


def verdict(node: Node) -> Verdict:
    return check(files(node), node.position)


@pytest.mark.parametrize("size", [512, 1024, 4096, 65536])
def test_page_checksum(size: int) -> None:
    for page in (bytes(size), b"\xff" * size, random.randbytes(size)):
        assert page_checksums.page_checksum(70_000, page) == snapshot.page_checksum(70_000, page)


@pytest.mark.slow
def test_verdicts_while_the_database_changes(pair: Cluster) -> None:
    execute(pair.primary.mount / DATABASE, *TABLES)
    nodes = [pair.primary, pair.replica]
    wait_until(lambda: nodes[0].position() == nodes[1].position(), "the replica has the tables")
    with subprocess.Popen([sys.executable, "-c", WRITE, pair.primary.mount / DATABASE]) as writer:
        try:
            wait_until(lambda: (position := nodes[1].position()) and position.txid > 100, "the writer has begun")
            for node in nodes:
                assert Counter(verdict(node) for _ in range(50)) == {Verdict.WHOLE: 50}
                DAMAGE["flipped byte"](files(node))
                assert verdict(node) is Verdict.DAMAGED
                DAMAGE["flipped byte"](files(node))
            assert writer.poll() is None
        finally:
            writer.kill()


@pytest.mark.parametrize("kind", [*DAMAGE, "WAL"])
def test_each_kind_of_damage(node: Node, kind: str) -> None:
    execute(node.mount / DATABASE, *TABLES)
    with closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None)) as connection:
        connection.execute("INSERT INTO t VALUES (1)")
        assert verdict(node) is Verdict.WHOLE
        DAMAGE.get(kind, lambda directory: flip(directory / "wal", 1000))(files(node))
        assert verdict(node) is Verdict.DAMAGED


def test_uncommitted_pages_with_a_rollback_journal(node: Node) -> None:
    with closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None)) as connection:
        connection.executescript("CREATE TABLE t (value); INSERT INTO t VALUES (randomblob(1000000))")
        connection.executescript("PRAGMA cache_size = 5; BEGIN; UPDATE t SET value = randomblob(1000000)")
        assert verdict(node) is Verdict.UNKNOWN
        connection.execute("COMMIT")
        assert verdict(node) is Verdict.WHOLE
