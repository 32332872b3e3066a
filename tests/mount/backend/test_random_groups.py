"""Random programs in many threads observe the same as with Django's own backend, where they run one by one.

Each thread has rows of its own, so its results do not depend on the order of the threads. They share a counter, whose
values show that all commits have one order. LITEFS_TEST_SEEDS sets the number of programs.
"""

import os
import random
import re
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import Error, connections, transaction
from django.db.backends.signals import connection_created
from django.db.models import F
from django.db.utils import ConnectionHandler
from django.http import HttpRequest

from litefs_django import metrics
from litefs_django.db.backends.sqlite3 import pool
from litefs_django.db.current_request import RequestState
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables
from tests.support.project.models import Author, Book
from tests.support.supervisor import Supervisor

ALIAS = "groups"
FILES = ("a.sqlite3", "b.sqlite3")
THREADS, STEPS = 12, 100
SEEDS = int(os.environ.get("LITEFS_TEST_SEEDS", "1"))

SCHEMA = """
    CREATE TABLE {t} (id INTEGER PRIMARY KEY, n UNIQUE, x, parent REFERENCES {t} DEFERRABLE INITIALLY DEFERRED);
    CREATE TABLE {t}_log (n, x DEFAULT (last_insert_rowid()));
    CREATE TABLE {t}_keys (n PRIMARY KEY, day date DEFAULT '2001-02-03') WITHOUT ROWID;
    CREATE VIRTUAL TABLE {t}_text USING fts5(n);
    CREATE VIEW {t}_view AS SELECT last_insert_rowid(), changes(), total_changes();
    CREATE TRIGGER {t}_deleted AFTER DELETE ON {t} BEGIN INSERT INTO {t}_log VALUES (old.n, 0); END;
"""
# Each has one parameter.
WRITES = [
    "INSERT INTO {t} (n) VALUES (%s)",
    "INSERT INTO {t} (x) VALUES (%s), ('a' LIKE 'A'), (3) RETURNING id, x",
    "INSERT INTO {t} (parent) VALUES (%s / 8)",  # the key is checked at COMMIT
    "INSERT OR IGNORE INTO {t} (n) VALUES (%s / 8)",
    "INSERT OR FAIL INTO {t} (n) VALUES (NULL), (%s)",
    "INSERT INTO {t} (n) VALUES (%s / 8) ON CONFLICT (n) DO UPDATE SET x = 1",
    "INSERT INTO {t}_log (n) VALUES (%s)",
    "INSERT INTO {t}_text VALUES (%s)",
    "REPLACE INTO {t}_keys (n) VALUES (%s) RETURNING day",
    "UPDATE {t} SET x = n + 1 WHERE n > %s",
    "UPDATE {t} SET x = changes() WHERE n > %s",
    "WITH wanted(n) AS (VALUES (%s)) UPDATE {t} SET x = 2 WHERE n > (SELECT n FROM wanted)",
    "DELETE FROM {t} WHERE id = %s / 4",
]
READS = [
    "SELECT * FROM {t} WHERE id > %s",
    "SELECT last_insert_rowid(), changes(), total_changes(), 'a' LIKE 'A', %s",
    "SELECT *, %s FROM {t}_view",
    "SELECT name, %s FROM sqlite_temp_master",
]
SPELLINGS: list[Callable[[str], str]] = [str, str, str.lower, "-- a\n{}".format, " /* b */{} /* c */;".format]


class Program:
    """The random steps of one thread. `seen` has all that they observe."""

    def __init__(self, seed: int, number: int, connection: Any, path: Path) -> None:
        self.chance, self.number, self.db, self.path = random.Random(f"{seed} {number}"), number, connection, path
        self.seen: list[object] = []
        self.tickets: list[int] = []

    def run(self) -> Program:
        self.db.force_debug_cursor = self.number % 3 == 0
        steps = [self.write, self.orm, self.ticket, self.read, self.block, self.other_ways, self.db.close]
        connection_created.connect(self.prepare)
        with closing(self.db), closing(sqlite3.connect(self.path, timeout=60)) as self.observer:
            for step in self.chance.choices(steps, [9, 6, 6, 3, 2, 1, 1], k=STEPS):
                with RequestState(HttpRequest()).as_current():
                    self.attempt(step)
                self.look()
        connection_created.disconnect(self.prepare)
        self.seen += [query["sql"] for query in self.db.queries]
        return self

    def prepare(self, connection: Any, **kwargs: object) -> None:
        if connection is self.db and self.chance.random() < 0.2:
            connection.cursor().execute(self.chance.choice(["PRAGMA case_sensitive_like=1", "PRAGMA foreign_keys=0"]))

    def attempt(self, step: Callable[[], object]) -> None:
        try:
            result = step()
        except (Error, sqlite3.Error, LookupError) as error:
            result = repr(error)
        self.seen.append(isinstance(result, sqlite3.Cursor) or result)

    def look(self) -> None:
        """Record what another connection sees at this moment."""
        self.seen.append(self.observer.execute(f"SELECT * FROM t{self.number}").fetchall())
        self.seen.append(self.db.connection and (self.db.connection.in_transaction, self.db.connection.total_changes))

    def pick(self, statements: list[str]) -> tuple[str, list[object]]:
        sql = self.chance.choice(SPELLINGS)(self.chance.choice(statements).format(t=f"t{self.number}"))
        self.seen.append(sql)
        return sql, [self.chance.choice([int, int, str, Decimal])(self.chance.randrange(40))]

    def use(self, cursor: Any, *calls: Callable[[], object]) -> None:
        for call in calls:
            self.attempt(call)
            self.seen.append((cursor.rowcount, cursor.lastrowid, cursor.description, cursor.arraysize))
            self.seen.append(cursor.connection is self.db.connection)

    def write(self, statements: list[str] = WRITES) -> None:
        cursor = self.db.cursor()
        fetches = [cursor.fetchone, cursor.fetchmany, lambda: next(cursor.cursor, None)]
        for _ in range(self.chance.choice([1, 1, 2])):
            self.use(cursor, partial(cursor.execute, *self.pick(statements)), self.chance.choice(fetches))
            self.use(cursor, cursor.fetchall)
        self.use(cursor, cursor.close, cursor.fetchall)
        if self.chance.random() < 0.1:
            self.use(cursor, partial(cursor.execute, *self.pick(statements)))

    def read(self) -> None:
        self.write(READS)

    def other_ways(self) -> None:
        with self.db.cursor() as cursor:
            sql, parameters = self.pick(WRITES[-4:-1])
            self.use(cursor, partial(cursor.execute, *self.pick(WRITES[:1])))
            self.use(cursor, partial(cursor.executemany, sql, [parameters] * 2))
            self.use(cursor, partial(cursor.executescript, sql % 5))
        self.seen.append(self.db.connection.execute(sql % 7).rowcount)

    def orm(self) -> object:
        first = 100 * self.number
        key, books = first + self.chance.randrange(40), Book.objects.using(ALIAS)
        if self.chance.random() < 0.5:
            return Author.objects.using(ALIAS).create(pk=key, name=str(key)).pk
        if self.chance.random() < 0.2:
            return books.create(pk=key, author_id=first + key % 5).pk
        return books.filter(pk__range=(first, key)).update(pages=F("pages") + 1)

    def ticket(self) -> bool:
        with self.db.cursor() as cursor:
            ((ticket,),) = cursor.execute("UPDATE counter SET n = n + 1 RETURNING n").fetchall()
        self.tickets.append(ticket)
        return bool(self.observer.execute("SELECT n FROM counter").fetchall()[0][0] >= ticket)

    def block(self) -> bool:
        self.db.ensure_connection()
        own = id(self.db.connection)
        with transaction.atomic(ALIAS):
            query = "SELECT n FROM counter"  # a block reads only what is committed
            self.seen.append(self.db.cursor().execute(query).fetchall() == self.observer.execute(query).fetchall())
            steps: list[Callable[[], object]] = [self.write, self.orm, self.read, self.look, self.block]
            steps += [partial(self.db.on_commit, self.look), self.savepoint]
            for step in self.chance.choices(steps, k=3):
                self.attempt(step)
            if self.chance.random() < 0.2:
                raise LookupError
        return id(self.db.connection) == own

    def savepoint(self) -> None:
        self.db.cursor().execute(self.chance.choice(["SAVEPOINT mine", "ROLLBACK TO mine"]))


def create_schema(connection: Any) -> None:
    create_tables(connection)
    tables = "".join(SCHEMA.format(t=f"t{number}") for number in range(THREADS))
    connection.connection.executescript(f"BEGIN; {tables} CREATE TABLE counter AS SELECT 0 AS n; COMMIT")
    connection.close()


def dump(path: Path) -> dict[str, list[Any]]:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        names = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return {name: sorted(database.execute(f"SELECT * FROM {name}"), key=repr) for (name,) in names}


def comparable(program: Program) -> list[str]:
    """Django names its savepoints after the thread."""
    return [re.sub(r"s\d+_x", "s_x", repr(each)) for each in program.seen]


@pytest.fixture
def sizes(pair: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    """The sizes of the groups, in a process that reuses connections as a server does."""
    found: list[float] = []
    monkeypatch.setattr(pool, "is_serving", lambda: True)

    def observe(metric: object, value: float, *labels: str) -> None:
        if metric is metrics.group_size:
            found.append(value)

    monkeypatch.setattr(metrics, "observe", observe)
    yield found
    pool.close_unused()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_programs(
    seed: int, pair: Cluster, django_connection: DjangoConnections, tmp_path: Path, sizes: list[float]
) -> None:
    node: Any = pair.primary

    def plain(name: str) -> Any:
        options = {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF"}
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / name, "OPTIONS": options}
        connections[ALIAS] = ConnectionHandler({"default": {}, ALIAS: database})[ALIAS]
        return connections[ALIAS]

    def run(connect: Callable[[str], Any], directory: Path, number: int) -> Program:
        name = FILES[1] if number < 3 else FILES[0]
        return Program(seed, number, connect(name), directory / name).run()

    ours = partial(django_connection, node, alias=ALIAS, timeout=60)
    with Supervisor(node), ThreadPoolExecutor(THREADS) as threads:
        for name in FILES:
            create_schema(ours(name))
            create_schema(plain(name))
        programs = list(threads.map(partial(run, ours, node.mount), range(THREADS)))
    pair.wait_equal(*FILES)

    for program in programs:
        found, expected = comparable(program), comparable(run(plain, tmp_path, program.number))
        for end in range(len(expected) + 1):
            assert found[end : end + 1] == expected[end : end + 1], "\n".join(found[max(0, end - 12) : end])
    for name in FILES:
        assert dump(pair.replica.database(name)) == dump(tmp_path / name)
        tickets = sorted(ticket for each in programs if each.path.name == name for ticket in each.tickets)
        assert tickets == list(range(1, len(tickets) + 1))
    assert sum(size for size in sizes if size > 1) > THREADS * STEPS / 20
