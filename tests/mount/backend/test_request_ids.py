"""The commits of a forwarded request store its id. test_random_groups.py shows that the site notices nothing else."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from django.db import IntegrityError, connections, transaction
from django.test import RequestFactory

from litefs_django import CommitOutcomeUnknown
from litefs_django.db.backends.sqlite3.writing import group_queue, request_ids
from litefs_django.db.current_request import Marker, RequestState
from litefs_django.management import copying
from tests.support.cluster import Cluster
from tests.support.connections import DjangoConnections, create_tables
from tests.support.project.models import Author, Book, Tag

ALIAS = "ids"
tags = Tag.objects.using(ALIAS)


@pytest.fixture
def database(pair: Cluster, django_connection: DjangoConnections) -> Iterator[Any]:
    create_tables(django_connection(pair.primary, alias=ALIAS))
    connections[ALIAS].close()
    connection = django_connection(pair.primary, alias=ALIAS)
    connection.ensure_connection()
    yield connection
    for queue in list(group_queue._unused):
        queue.close_connection()


@contextmanager
def forwarded(request_id: str, *, is_repeated: bool = False, is_in_view: bool = True) -> Iterator[RequestState]:
    with RequestState(RequestFactory().post("/")).as_current() as state:
        state.is_in_view = is_in_view
        state.id = request_id
        state.is_repeated = is_repeated
        yield state


def saved(database: Any, request_id: str) -> list[bool]:
    return [bool(marker.is_saved) for marker in request_ids.find_markers(database, request_id)]


def id_from(seconds_ago: float) -> str:
    """Return an id whose commit deletes old ones."""
    return f"{request_ids._encode_time(time.time() - seconds_ago)}{0:014}"


def single(database: Any) -> None:
    tags.create(name="a")


def in_block(database: Any) -> None:
    with transaction.atomic(ALIAS):
        single(database)


def in_group(database: Any) -> None:
    writers = database.connection.find_queue().writers
    writers.add("another thread")
    try:
        single(database)
    finally:
        writers.clear()


def without_autocommit(database: Any) -> None:
    database.set_autocommit(False)
    try:
        single(database)
        database.commit()
    finally:
        database.rollback()
        database.set_autocommit(True)


def in_savepoint(database: Any) -> None:
    try:
        database.connection.executescript("SAVEPOINT a; INSERT INTO cluster_tag (name) VALUES ('a'); RELEASE a")
    finally:
        database.connection.rollback()


def with_clause(database: Any) -> None:
    database.cursor().execute("WITH a(name) AS (VALUES ('a')) INSERT INTO cluster_tag (name) SELECT name FROM a")


@pytest.mark.parametrize("write", [single, in_block, in_group, without_autocommit, in_savepoint, with_clause])
@pytest.mark.parametrize("repeat_is_first", [False, True])
def test_only_one_run_commits(pair: Cluster, database: Any, write: Any, repeat_is_first: bool) -> None:
    request_id = request_ids.new_id()
    before: Any = pair.primary.position()
    with forwarded(request_id, is_repeated=repeat_is_first):
        write(database)
        write(database)
    after: Any = pair.primary.position()
    assert (after.txid - before.txid, saved(database, request_id)) == (2, [True])

    with forwarded(request_id, is_repeated=not repeat_is_first), pytest.raises(CommitOutcomeUnknown):
        write(database)
    assert tags.count() == 2
    assert not database.connection.in_transaction


def unchanged(database: Any) -> None:
    tags.filter(pk=0).update(name="a")


def rolled_back(database: Any) -> None:
    with suppress(LookupError), transaction.atomic(ALIAS):
        single(database)
        raise LookupError


def violates_key(database: Any) -> None:
    with pytest.raises(IntegrityError):
        Book.objects.using(ALIAS).create(author_id=9)


def partly_rolled_back(database: Any) -> None:
    with transaction.atomic(ALIAS):
        rolled_back(database)


def keeps_rows_before_error(database: Any) -> None:
    with pytest.raises(IntegrityError):
        database.cursor().execute("INSERT OR FAIL INTO cluster_author (name) VALUES ('a'), ('a')")
    assert Author.objects.using(ALIAS).count() == 1


def saves_session(database: Any) -> None:
    database.cursor().execute("""INSERT INTO "django_session" VALUES ('key', 'data', 0)""")


def changes_only_session(database: Any) -> None:
    with transaction.atomic(ALIAS):
        unchanged(database)
        saves_session(database)
        unchanged(database)


def creates_table(database: Any) -> None:
    database.cursor().execute("CREATE TABLE other (x)")


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (unchanged, []),
        (rolled_back, []),
        (violates_key, []),
        (partly_rolled_back, [False]),
        (keeps_rows_before_error, [False]),
        (saves_session, [False]),
        (changes_only_session, [False]),
        (creates_table, [False]),
    ],
)
def test_only_certain_rows_count_as_saved(database: Any, write: Any, expected: list[bool]) -> None:
    request_id = request_ids.new_id()
    database.cursor().execute("CREATE TABLE IF NOT EXISTS django_session (key, data, expiry)")
    with forwarded(request_id):
        write(database)
        assert saved(database, request_id) == expected
        single(database)
    assert saved(database, request_id) == [True]


def test_the_write_of_a_middleware_does_not_save_the_request(database: Any) -> None:
    request_id = request_ids.new_id()
    with forwarded(request_id, is_in_view=False):
        single(database)
    assert saved(database, request_id) == [False]


@pytest.mark.parametrize("write", [single, in_block, in_group])
def test_a_write_outside_of_requests_counts_for_the_unfinished_ones(
    database: Any, monkeypatch: pytest.MonkeyPatch, write: Any
) -> None:
    ids = [request_ids.new_id(), request_ids.new_id(), id_from(request_ids.LIFETIME + 60)]
    monkeypatch.setattr(request_ids, "unfinished", {Marker(each, is_repeated=False, is_saved=False) for each in ids})
    with forwarded(request_ids.new_id()):
        write(database)
    assert [saved(database, each) for each in ids] == [[], [], []]
    write(database)
    assert [saved(database, each) for each in ids] == [[False], [False], []]


def test_ids_expire(database: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    old, expired = id_from(2 * request_ids.LIFETIME + 60), id_from(request_ids.LIFETIME + 60)
    with monkeypatch.context() as earlier:
        earlier.setattr(request_ids, "is_expired", lambda request_id: False)
        with forwarded(old):
            single(database)
        with forwarded(expired) as state:
            single(database)
            earlier.undo()
            single(database)  # a long view goes on
    assert state.unknown_commit_error is None
    with forwarded(id_from(0)):
        single(database)
    assert (saved(database, old), saved(database, expired)) == ([], [True])
    with forwarded(old), pytest.raises(CommitOutcomeUnknown):
        single(database)
    assert tags.count() == 4


def test_no_commit_without_the_id(database: Any) -> None:
    def authorize(action: int, table: str | None, *more: object) -> int:
        is_ignored = (action, table) == (sqlite3.SQLITE_INSERT, "litefs_requests")
        return sqlite3.SQLITE_IGNORE if is_ignored else sqlite3.SQLITE_OK

    database.connection.set_authorizer(authorize)
    with forwarded(request_ids.new_id()), pytest.raises(Exception, match="ignores litefs_requests"):
        single(database)
    assert tags.count() == 0


def test_the_site_does_not_see_the_table(database: Any, tmp_path: Path) -> None:
    """`flush`, `inspectdb`, the test runner and the commands that compare copies use these lists."""
    tables = database.introspection.table_names()
    with forwarded(request_ids.new_id()):
        single(database)
    assert database.introspection.table_names() == tables
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        database.connection.backup(copy)
        assert copy.execute("SELECT count(*) FROM litefs_requests").fetchall() == [(1,)]
        assert sorted(copying.count_rows(copy.cursor())) == tables
