"""Random transactions on a primary and its replica have the same results as on a plain file.

LITEFS_TEST_MINUTES is the time to search with new transactions. Without it, a few are always the same.
"""

import os
import resource
import shutil
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from random import Random, randrange
from typing import Any

import pytest
from pytest_django import DjangoDbBlocker

from litefs_django.db.backends.sqlite3.writing import large_transactions
from tests.mount.backend.programs import SCHEMA, Program, random_program
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections
from tests.support.library import raw

_MINUTES = float(os.environ.get("LITEFS_TEST_MINUTES", "0"))
_MAX_MEMORY = 8 << 30  # bytes of address space; a program needs less than 2 GB


class Side:
    """A database, with one connection that runs the program and one that reads or checkpoints."""

    def __init__(self, path: Path, connect: Callable[[], sqlite3.Connection]) -> None:
        self._connect = connect
        self._path = path
        self._cursors: list[sqlite3.Cursor] = []
        self._reader: sqlite3.Connection | None = None
        self.connection = connect()
        for sql in ("PRAGMA journal_mode = WAL", "BEGIN", *SCHEMA, "COMMIT"):
            self.connection.execute(sql)
        self._set_up()

    def _set_up(self) -> None:
        self.connection.execute("PRAGMA cache_size = 10")
        self.connection.execute("PRAGMA foreign_keys = ON")

    def run(self, step: str) -> str:
        """Run a step of a program and return its result."""
        if step.startswith("!"):
            action, *arguments = step[1:].split()
            getattr(self, f"_{action}")(*arguments)
            return ""
        try:
            cursor = self.connection.execute(step)
            return "" if cursor.description is None else str(cursor.fetchall())
        except sqlite3.Error as error:
            return f"{type(error).__name__}: {error}"

    def close(self) -> None:
        self._cursors.clear()
        self.connection.close()
        self._end("reading")

    def _reconnect(self) -> None:
        self._cursors.clear()
        self.connection.close()
        self.connection = self._connect()
        self._set_up()

    def _open(self, _: str) -> None:
        cursor = self.connection.execute("SELECT * FROM search")
        cursor.fetchone()
        self._cursors.append(cursor)

    def _write(self, _: str) -> None:
        (row,) = self.connection.execute("SELECT max(id) FROM a WHERE length(text) > 100").fetchone()
        if row is not None and self.connection.in_transaction:
            # It is the key of a child, or in an index.
            with suppress(sqlite3.OperationalError), self.connection.blobopen("a", "text", row) as blob:
                blob.write(b"blob")

    def _begin(self, _: str) -> None:
        if self._reader is None:
            self._reader = sqlite3.connect(self._path, isolation_level=None, timeout=0)
            self._reader.execute("BEGIN")
            self._reader.execute("SELECT count(*) FROM sqlite_master").fetchone()

    def _end(self, _: str) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def _checkpoint(self, mode: str) -> None:
        connection = sqlite3.connect(self._path, isolation_level=None, timeout=0)
        with closing(connection), suppress(sqlite3.OperationalError):
            connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchall()


def content(connection: sqlite3.Connection) -> dict[str, Any]:
    """Return all rows of all tables."""
    tables = connection.execute(
        "SELECT name FROM sqlite_master WHERE type = 'table' AND name != 'litefs_padding' ORDER BY name"
    ).fetchall()
    return {name: connection.execute(f"SELECT * FROM {name}").fetchall() for (name,) in tables}


class Search:
    """Runs programs on a cluster, each in a new database."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cluster: Cluster | None = None
        self._is_deferred = False
        self.programs = self.transactions = self.refused = 0

    def __str__(self) -> str:
        return f"{self.programs} programs, {self.transactions} transactions, {self.refused} refused"

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.clean_up()
            self._cluster = None
            shutil.rmtree(self._directory / "cluster")

    def _start(self) -> Cluster:
        """Return the cluster. Start a new one if a LiteFS has stopped, and sometimes to delete the databases."""
        is_running = self._cluster is not None and all(node.is_running for node in self._cluster.nodes)
        if self._cluster is None or not is_running or not self.programs % 50:
            self.close()
            directory = self._directory / "cluster"
            litefs_yml = {"lease": {"reconnect-delay": "100ms"}, "strict-verify": True}
            self._cluster = Cluster(directory, 2, bare=True, LITEFS_YML=litefs_yml)
            self._cluster.start()
        return self._cluster

    def run(self, program: Program) -> None:
        """Run a program on LiteFS and on a plain file, and compare the results."""
        cluster = self._start()
        primary, replica = cluster.nodes
        self.programs += 1
        name = f"{self.programs}.sqlite3"
        path = self._directory / name
        with (
            DjangoConnections() as connect,
            closing(Side(primary.database(name), lambda: raw(connect(primary, name, timeout=1)))) as litefs,
            closing(Side(path, lambda: sqlite3.connect(path, isolation_level=None))) as plain,
        ):
            for step in program:
                self._run(step, litefs, plain)
            for step in ("ROLLBACK", "PRAGMA integrity_check"):
                assert litefs.run(step) == plain.run(step)
            cluster.wait_equal(name)
            copy = sqlite3.connect(f"file:{replica.database(name)}?mode=ro", uri=True, timeout=5)
            with closing(copy):
                assert content(copy) == content(plain.connection)
        path.unlink()

    def _run(self, step: str, litefs: Side, plain: Side) -> None:
        was_in_transaction = plain.connection.in_transaction
        result = litefs.run(step)
        if not was_in_transaction and step.startswith(("BEGIN", "SAVEPOINT")):
            self._is_deferred = step != "BEGIN IMMEDIATE"
        is_locked = was_in_transaction and self._is_deferred and result.endswith("database is locked")
        if is_locked or result.startswith("OperationalError: Cannot commit"):
            # Another connection has checkpointed since the first read, or SQLite is older than 3.50.2.
            self.refused += 1
            step = "ROLLBACK"
            result = litefs.run(step)
        assert result == plain.run(step), step
        assert litefs.connection.in_transaction == plain.connection.in_transaction, step
        if was_in_transaction and not plain.connection.in_transaction:
            self.transactions += 1
            assert content(litefs.connection) == content(plain.connection), step


@pytest.fixture
def search(tmp_path: Path, django_db_blocker: DjangoDbBlocker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Search]:
    # SQLite spills as soon as ten pages are changed.
    monkeypatch.setattr(large_transactions, "_LIMIT", 40)
    monkeypatch.setattr(large_transactions, "_MIN_CPU_SECONDS", 0)
    with django_db_blocker.unblock(), closing(Search(tmp_path)) as search:
        yield search


# The last four once failed: with SQLite 3.40, with 3.51, which spills pages in a COMMIT, and when SQLite had not
# initialised the page numbers of a new WAL.
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 508102358, 134495328, 2703537392, 4002784384])
def test_random_transactions(search: Search, seed: int) -> None:
    search.run(random_program(Random(seed), 12))


@pytest.mark.timeout(60 * _MINUTES + 600)
def test_new_random_transactions(
    search: Search, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
) -> None:
    """On a failure, print a program that is as short as possible."""
    # The kernel would end a process that needs all memory, and nobody would know the program.
    limits = resource.getrlimit(resource.RLIMIT_AS)
    request.addfinalizer(lambda: resource.setrlimit(resource.RLIMIT_AS, limits))
    resource.setrlimit(resource.RLIMIT_AS, (_MAX_MEMORY, limits[1]))
    end = time.monotonic() + 60 * _MINUTES
    while time.monotonic() < end:
        program = random_program(Random(seed := randrange(1 << 32)), 12)
        try:
            search.run(program)
        except Exception as error:
            with capsys.disabled():
                sys.stdout.write(f"seed {seed} fails after {search}: {error}\n")
            short = "\n".join(_shorten(search, program))
            raise AssertionError(f"seed {seed} also fails with:\n{short}") from error
        if search.programs % 20 == 0:
            with capsys.disabled():
                sys.stdout.write(f"{search}\n")


def _shorten(search: Search, program: Program) -> Program:
    """Return the program without the steps that are not needed for a failure."""
    size = len(program) // 2
    while size:
        begin = 0
        while begin < len(program):
            shorter = program[:begin] + program[begin + size :]
            try:
                search.run(shorter)
                begin += size
            except Exception:
                program = shorter
        size //= 2
    return program


# It has no fixed seed, so it exists only on request.
test_new_random_transactions.__test__ = bool(_MINUTES)
