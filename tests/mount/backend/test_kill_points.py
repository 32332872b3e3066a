"""A process is killed at each of its system calls on the mount, while another one has the database open.

LITEFS_TEST_KILL_POINTS=all tries every point. Without it, most work is killed only at some.
"""

import itertools
import os
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from django.db import transaction

from litefs_django.db.backends.sqlite3.error_handling import WriteRejected
from tests.mount.backend.dying import SCHEMA
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, python
from tests.support.fixtures import MakeCluster
from tests.support.library import raw
from tests.support.locks import is_free, writer_lock
from tests.support.machine import wait_until
from tests.support.node import Node
from tests.support.requirements import require_program

_TRIES_ALL = os.environ.get("LITEFS_TEST_KILL_POINTS") == "all"
_SLOW = pytest.mark.slow
_CHECKPOINT = "PRAGMA wal_checkpoint(PASSIVE)"
_NEXT_WRITE = "UPDATE next SET mark = mark + 1"


@pytest.fixture
def pair(start_cluster: MakeCluster, django_connection: DjangoConnections) -> Cluster:
    """LiteFS compares the primary's files with the checksum after each commit. Replicas always do."""
    pair = start_cluster(2, bare=True, LITEFS_YML={"lease": {"reconnect-delay": "100ms"}, "strict-verify": True})
    with closing(django_connection(pair.primary)) as connection:
        raw(connection).executescript(f"BEGIN; {SCHEMA} COMMIT")
    pair.wait_equal()
    return pair


def start(node: Node, code: str) -> subprocess.Popen[str]:
    arguments = python(node, code)
    arguments["stdin"] = subprocess.PIPE
    return subprocess.Popen(**arguments, stdout=subprocess.PIPE, bufsize=1)


def content(node: Node) -> dict[str, object]:
    """Return the marks of each table, and the schema, of a database that must be whole."""
    with closing(sqlite3.connect(f"file:{node.database()}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        found: dict[str, object] = {"schema": connection.execute("SELECT sql FROM sqlite_master").fetchall()}
        for table in ("first", "second", "large", "next"):
            ((found[table],),) = connection.execute(f"SELECT DISTINCT mark FROM {table}")
    assert found["first"] == found["second"]
    return found


def agreed_content(pair: Cluster) -> dict[str, object]:
    pair.wait_equal()
    first, second = map(content, pair.nodes)
    assert first == second
    assert all(node.is_running for node in pair.nodes)
    return first


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("work", "before", "holder_closes", "step"),
    [
        pytest.param("commit", "", False, 1, id="small commit"),
        pytest.param("commit", _CHECKPOINT, False, 1, id="first commit after a checkpoint", marks=_SLOW),
        pytest.param("commit", "", True, 3, id="the other process closes the database"),
        pytest.param("open_commit_close", "", False, 13, id="opening and closing", marks=_SLOW),
        pytest.param("checkpoint", "", False, 13, id="checkpoint", marks=_SLOW),
        pytest.param("spill", "", False, 13, id="transaction that spills", marks=_SLOW),
        pytest.param("spill", _CHECKPOINT, False, 13, id="transaction that spills after a checkpoint", marks=_SLOW),
        pytest.param("rollback", "", False, 13, id="rollback", marks=_SLOW),
        pytest.param("migration", "", False, 13, id="migration", marks=_SLOW),
        pytest.param("dbshell", "", False, 13, id="dbshell", marks=_SLOW),
        pytest.param("dbshell", _CHECKPOINT, False, 13, id="dbshell after a checkpoint", marks=_SLOW),
        pytest.param("read", "", False, 13, id="reader on a replica", marks=_SLOW),
        pytest.param("read", "", True, 13, id="first reader on a replica", marks=_SLOW),
    ],
)
def test_kill_points(
    pair: Cluster,
    django_connection: DjangoConnections,
    caplog: pytest.LogCaptureFixture,
    work: str,
    before: str,
    holder_closes: bool,
    step: int,
) -> None:
    if work == "dbshell":
        require_program("sqlite3")
    node = pair.replica if work == "read" else pair.primary
    writer = django_connection(pair.primary)
    holder = writer if node is pair.primary else django_connection(node)
    with start(node, f"from tests.mount.backend import dying; dying.serve(dying.{work})") as dying:
        assert dying.stdin is not None
        assert dying.stdout is not None
        for done, point in enumerate(itertools.count(0, 1 if _TRIES_ALL else step)):
            if not (holder_closes and work == "read"):
                raw(holder).execute("SELECT * FROM next").fetchall()
            raw(writer).executescript(before)
            dying.stdin.write(f"{point}\n")
            is_killed = {"True\n": True, "False\n": False}[dying.stdout.readline()]
            if holder_closes:
                holder.close()
            raw(writer).execute(_NEXT_WRITE)
            found = agreed_content(pair)
            assert found["next"] == done + 1, point
            if work == "commit" and "is committed now" in caplog.text:
                assert found["first"] in (point + 1, -point - 1), point
            caplog.clear()
            if not is_killed:
                break
    assert point > 15
    assert (abs(found["large" if work == "spill" else "first"]) == point + 1) is (work not in ("rollback", "read"))
    sys.stdout.write(f"{done} kill points\n")


# Dies when SQLite has written the commit to the WAL, and wants to update the WAL index.
_FOREIGN_WRITER = """
import sqlite3, sys
from django.db import connection
from tests.support.killed_writer import die_at_wal_index
foreign = sqlite3.connect(connection.database_file.path, isolation_level=None)
foreign.executescript("BEGIN IMMEDIATE; UPDATE first SET mark = 7; UPDATE second SET mark = 7")
print(flush=True)
sys.stdin.readline()
die_at_wal_index()
foreign.execute("COMMIT")
"""


@contextmanager
def foreign_writer(node: Node) -> Iterator[subprocess.Popen[str]]:
    """Yield a process that has begun a transaction without the backend. Closing its stdin lets it commit and die."""
    with start(node, _FOREIGN_WRITER) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process
    assert process.returncode == -9


@pytest.mark.slow
@pytest.mark.parametrize("before", [_NEXT_WRITE, "PRAGMA wal_checkpoint(TRUNCATE)"])
def test_a_statement_waits_for_a_program_that_dies(
    pair: Cluster, django_connection: DjangoConnections, before: str
) -> None:
    writer = django_connection(pair.primary, timeout=60)
    raw(writer).executescript(before)
    with ThreadPoolExecutor() as pool:
        with foreign_writer(pair.primary):
            written = pool.submit(raw(writer).execute, "UPDATE next SET mark = 5")
            wait_until(lambda: not is_free(writer_lock(writer)), "the statement waits")
        written.result()
    found = agreed_content(pair)
    assert (found["first"], found["next"]) == (7, 5)


def test_a_transaction_that_lacks_the_dead_commit_is_rejected(
    pair: Cluster, django_connection: DjangoConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has waited for the program in SQLite, after the check of the WAL index."""
    writer = django_connection(pair.primary)
    raw(writer).execute(_NEXT_WRITE)
    with foreign_writer(pair.primary):
        pass
    with monkeypatch.context() as patch:
        patch.setattr(writer.connection.transaction.wal_index, "repair", lambda timeout: None)
        with pytest.raises(WriteRejected, match="Nothing was written"):
            raw(writer).executescript(f"BEGIN IMMEDIATE; {_NEXT_WRITE}; COMMIT")
    with transaction.atomic(writer.alias):
        raw(writer).execute(_NEXT_WRITE)
    found = agreed_content(pair)
    assert (found["first"], found["next"]) == (7, 2)
