"""After a damaged frame in the WAL, LiteFS ignores each commit without an error."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from litefs_django.exceptions import CommitOutcomeUnknown
from tests.support.connections import DjangoConnections
from tests.support.damage import commit_damaged_frames
from tests.support.library import Statement, create, create_in_atomic, executed, make_library
from tests.support.node import DATABASE, Node

# For each input line, asks for the WAL's size while its first frames are written, as a new connection does.
ASK_FOR_SIZE = """
import os, random, sys, time
stored, mounted = sys.argv[1:]
random.seed(0)
for line in sys.stdin:
    while not os.stat(stored).st_size:
        pass
    time.sleep(random.random() / 1000)
    print(os.stat(mounted).st_size, flush=True)
"""


@pytest.fixture
def connection(node: Node, django_connection: DjangoConnections) -> DatabaseWrapper:
    make_library(connection := django_connection(node))
    return connection


@pytest.mark.slow
def test_the_first_write_after_litefs_has_emptied_the_wal(node: Node, connection: DatabaseWrapper) -> None:
    """If Linux still has the old size, about one in 15 of these writes is damaged."""
    wal = node.database(f"{DATABASE}-wal")
    command = [sys.executable, "-c", ASK_FOR_SIZE, str(node.data / "dbs" / DATABASE / "wal"), str(wal)]
    executed("CREATE TABLE numbers (number)")(connection)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as other:
        assert other.stdin is not None
        assert other.stdout is not None
        try:
            for number in range(150):
                wal.read_bytes()  # into the kernel's cache
                node.empty_wal()
                before = node.position()
                other.stdin.write(b"\n")
                executed(f"INSERT INTO numbers VALUES ({number})")(connection)
                assert other.stdout.readline()
                assert node.position() != before
        finally:
            other.kill()


@pytest.mark.slow
@pytest.mark.parametrize("write", [create, create_in_atomic, executed("CREATE TABLE new (x)")])
def test_an_ignored_commit_is_not_acknowledged(node: Node, connection: DatabaseWrapper, write: Statement) -> None:
    commit_damaged_frames(node)
    with pytest.raises(CommitOutcomeUnknown, match="LiteFS has not recorded it"):
        write(connection)


def test_a_commit_without_changed_pages_needs_no_txid(node: Node, connection: DatabaseWrapper) -> None:
    before = node.position()
    executed("DELETE FROM cluster_author WHERE name = 'nobody'")(connection)
    assert node.position() == before


def test_a_commit_of_another_program_during_the_check(
    node: Node, connection: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The WAL index counts it after the backend has read the TXID."""
    statements = ["CREATE TABLE other (x)"]
    count_commits = WalIndex.count_commits

    def write_and_count(index: WalIndex) -> int | None:
        with closing(sqlite3.connect(node.database())) as other:
            other.execute(statements.pop())
        return count_commits(index)

    monkeypatch.setattr(WalIndex, "count_commits", write_and_count)
    executed("DELETE FROM cluster_author WHERE name = 'nobody'")(connection)
    assert not statements
