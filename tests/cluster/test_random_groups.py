"""Random transactions in many threads give the same results as Django's own backend gives for them, one by one."""

from __future__ import annotations

import itertools
import os
import random
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.db import DatabaseError, connections, transaction
from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.models import F
from django.db.utils import ConnectionHandler

from litefs_django._litefs.system.write_counters import WriteCounters
from litefs_django.db.backends.sqlite3 import group_commit, group_connection, group_queue
from litefs_django.db.backends.sqlite3.group_queue import Group, GroupQueue, Statement
from tests.cluster.connections import DjangoConnections, create_tables
from tests.cluster.models import Author, Book, Tag
from tests.cluster.nodes import StaticCluster
from tests.cluster.supervisor import Supervisor

pytestmark = pytest.mark.cluster

ALIAS = "groups"
THREADS, TRANSACTIONS = 12, 80
SEEDS = int(os.environ.get("LITEFS_TEST_SEEDS", "1"))
SLOW = 0.25  # seconds; with the backend's own limits, a busy machine would form too few groups

authors, books, tags = Author.objects.using(ALIAS), Book.objects.using(ALIAS), Tag.objects.using(ALIAS)


class Interrupted(Exception):
    pass


def sql(text: str, *parameters: Any) -> Any:
    with connections[ALIAS].cursor() as cursor:
        cursor.execute(text, parameters)
        return cursor.fetchall(), cursor.rowcount, [column[0] for column in cursor.description or ()]


def insert_and_ask(name: str) -> Any:
    """SQLite keeps these two numbers for each connection."""
    with connections[ALIAS].cursor() as cursor:
        rowid = cursor.execute("INSERT INTO cluster_tag (name) VALUES (%s)", [name]).lastrowid
    return rowid, sql("SELECT last_insert_rowid(), changes()")


# Each is one statement that writes, so it can also run outside of a block.
WRITES: list[Callable[[int], object]] = [
    lambda n: authors.create(name=f"author {n * 7 % 300}").pk,
    lambda n: books.create(author_id=n % 12 + 1, title=str(n)).pk,
    lambda n: books.create(author_id=n % 60 + 1, title=str(n)).pk,  # the key is checked at COMMIT
    lambda n: books.filter(author_id=n % 12).update(pages=F("pages") * 2 % 1000 + n),
    lambda n: [each.pk for each in tags.bulk_create(Tag(name=str(n + more)) for more in range(3))],
    lambda n: sql("DELETE FROM cluster_author WHERE id = %s RETURNING name", n % 40 + 12),
    lambda n: sql("DELETE FROM cluster_book WHERE id = %s", n),
    lambda n: sql("INSERT OR FAIL INTO cluster_author (name) VALUES (%s), (%s)", f"first {n}", f"first {n - 1}"),
    lambda n: insert_and_ask(str(n)),
]
READS: list[Callable[[int], object]] = [
    lambda n: list(books.filter(author_id=n % 12).order_by("pk").values_list("pk", "pages")),
    lambda n: (authors.count(), tags.count()),
]


def attempt(function: Callable[[], object]) -> object:
    try:
        return function()
    except (DatabaseError, Interrupted) as error:
        return repr(error)


def block(chance: random.Random, results: list[object], later: list[Callable[[], object]], depth: int = 0) -> None:
    """`later` gets what to do after the outermost block."""
    with transaction.atomic(ALIAS):
        for _ in range(chance.randrange(5)):
            step, number = chance.random(), chance.randrange(1000)
            if step < 0.55:
                results.append(chance.choice(WRITES)(number))
            elif step < 0.75:
                results.append(chance.choice(READS)(number))
            elif step < 0.85 and depth < 2:
                results.append(attempt(partial(block, chance, results, later, depth + 1)))
            elif step < 0.92:
                name = f"hook {chance.random()}"
                tags.create(name=name)
                transaction.on_commit(lambda name=name: results.append(tags.filter(name=name).exists()), ALIAS)  # type: ignore[misc]
            elif step < 0.94:
                raise Interrupted
            elif step < 0.96:
                transaction.set_rollback(True, ALIAS)
                return
            elif step < 0.98:
                # These rows never change, so it does not matter when they are read.
                rows = tags.filter(pk__lte=5).order_by("pk").values_list("name").iterator(chunk_size=2)
                results.append(next(rows))
                later.append(partial(list, rows))
            elif step < 0.995:
                raw = connections[ALIAS].connection
                results.append(raw.execute("INSERT INTO cluster_tag (name) VALUES ('raw')").lastrowid)
                later.append(lambda raw=raw: raw is connections[ALIAS].connection)  # type: ignore[misc]
            else:
                time.sleep(1.2 * SLOW)


def run(name: str) -> list[object]:
    """Run the transaction that this name stands for. Return all that its code has seen."""
    chance = random.Random(name)
    results: list[object] = []
    later: list[Callable[[], object]] = []
    if chance.random() < 0.4:
        return [attempt(partial(chance.choice(WRITES), chance.randrange(1000)))]
    results.append(attempt(partial(block, chance, results, later)))
    return [*results, *(function() for function in later), connections[ALIAS].connection.in_transaction]


def prepare() -> None:
    create_tables(connections[ALIAS])  # type: ignore[arg-type]
    authors.bulk_create(Author(name=f"first {number}") for number in range(30))
    tags.bulk_create(Tag(name=f"tag {number}") for number in range(5))


def dump(path: Path) -> list[str]:
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        return list(database.iterdump())


@pytest.fixture
def sizes(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """The number of groups by their size."""
    found: Counter[int] = Counter()
    end = Group.end

    def count(group: Group, error: Exception | None) -> None:
        found[len(group.members)] += 1
        end(group, error)

    monkeypatch.setattr(Group, "end", count)
    return found


@pytest.fixture
def plain(tmp_path: Path, django_connection: DjangoConnections) -> Iterator[DatabaseWrapper]:
    configured = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "plain.sqlite3"}
    configured["OPTIONS"] = {"init_command": "PRAGMA synchronous = OFF"}
    with closing(DatabaseWrapper(ConnectionHandler({"default": configured}).settings["default"], ALIAS)) as connection:
        yield connection
    with suppress(AttributeError):
        del connections[ALIAS]


@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_transactions(
    seed: int,
    static_cluster: StaticCluster,
    django_connection: DjangoConnections,
    plain: DatabaseWrapper,
    sizes: Counter[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    current, numbers = threading.local(), itertools.count()
    order: dict[str, int] = {}
    results: dict[str, object] = {}
    ended: set[str] = set()
    run_by_others: list[str] = []
    create_statement, admit = Statement.__init__, GroupQueue.admit

    def note_order(*args: object) -> None:
        """The backend calls this with the writer lock."""
        if current.name not in ended:
            order[current.name] = next(numbers)

    def name_statement(statement: Any, *args: Any) -> None:
        create_statement(statement, *args)
        statement.name = current.name

    def note_statement(queue: GroupQueue, statement: Any, group: Group) -> bool:
        """This thread's own transaction has ended, and it has run the statement of another thread."""
        if is_admitted := admit(queue, statement, group):
            ended.add(current.name)
            order[statement.name] = next(numbers)
            run_by_others.append(statement.name)
        return is_admitted

    def work(thread: int) -> None:
        django_connection(static_cluster.primary, alias=ALIAS, timeout=60)
        for number in range(TRANSACTIONS):
            current.name = f"{seed} {thread} {number}"
            results[current.name] = run(current.name)

    with Supervisor(static_cluster.primary), ThreadPoolExecutor(THREADS) as threads:
        django_connection(static_cluster.primary, alias=ALIAS)
        prepare()
        monkeypatch.setattr(group_commit, "_MAX_AGE", SLOW)
        monkeypatch.setattr(group_queue, "_SLOW", SLOW)
        monkeypatch.setattr(group_queue, "_BUSY", 2 * SLOW)
        monkeypatch.setattr(WriteCounters, "begin_statement", note_order)
        monkeypatch.setattr(group_connection, "close_with_thread", note_order)  # for a member that only reads
        monkeypatch.setattr(Statement, "__init__", name_statement)
        monkeypatch.setattr(GroupQueue, "admit", note_statement)
        list(threads.map(work, range(THREADS)))
    static_cluster.wait_equal()

    connections[ALIAS] = plain
    prepare()
    for name in sorted(results, key=order.__getitem__):
        assert results[name] == run(name), name
    assert dump(static_cluster.replicas[0].database()) == dump(Path(plain.settings_dict["NAME"]))
    assert sum(size * count for size, count in sizes.items()) > THREADS * TRANSACTIONS / 5, sizes
    assert len(run_by_others) > THREADS * TRANSACTIONS / 50
