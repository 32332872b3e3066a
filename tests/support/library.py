"""A small database of authors, books and tags, and functions that run statements on it.

The authors a0, a1, ... have one book each, whose title is the author's name. There are two tags.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from django.db import transaction
from django.db.backends.signals import connection_created
from django.db.models import QuerySet

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from tests.support.connections import create_tables
from tests.support.project.models import Author, Book, Tag

Statement = Callable[[DatabaseWrapper], object]

AUTHORS = 30
INSERT = "INSERT INTO cluster_author (name) VALUES ('new')"


def make_library(connection: DatabaseWrapper) -> None:
    """Create the tables, their rows and an index named `title`."""
    create_tables(connection)
    with transaction.atomic(using=connection.alias):
        fill_library(connection)
        executed("CREATE INDEX title ON cluster_book (title)")(connection)


def fill_library(connection: DatabaseWrapper) -> None:
    made = Author.objects.using(connection.alias).bulk_create(Author(name=f"a{n}") for n in range(AUTHORS))
    Book.objects.using(connection.alias).bulk_create(Book(author=a, title=a.name, pages=a.pk) for a in made)
    Tag.objects.using(connection.alias).bulk_create([Tag(name="sea"), Tag(name="sky")])


def authors(connection: DatabaseWrapper) -> QuerySet[Author]:
    return Author.objects.using(connection.alias)


def books(connection: DatabaseWrapper) -> QuerySet[Book]:
    return Book.objects.using(connection.alias)


def raw(connection: DatabaseWrapper) -> sqlite3.Connection:
    """Return the sqlite3 connection of a Django connection."""
    connection.ensure_connection()
    below: sqlite3.Connection = connection.connection
    return below


def insert_rows(connection: DatabaseWrapper, rows: Iterable[list[str]]) -> int:
    """Insert authors with executemany() and return the cursor's rowcount."""
    with connection.cursor() as cursor:
        # django-stubs requires a sequence; sqlite3 and Django accept any iterable.
        cursor.executemany("INSERT INTO cluster_author (name) VALUES (%s)", cast(Any, rows))
        return int(cursor.rowcount)


def selected(connection: DatabaseWrapper) -> Any:
    """Return a cursor that has selected all authors and fetched none."""
    cursor = connection.cursor()
    cursor.execute("SELECT * FROM cluster_author")
    return cursor


def query(connection: DatabaseWrapper, sql: str) -> list[Any]:
    with connection.cursor() as cursor:
        return list(cursor.execute(sql).fetchall())


def executed(sql: str) -> Statement:
    """Return a statement for a Django cursor, without fetching."""

    def run(connection: DatabaseWrapper) -> None:
        with connection.cursor() as cursor:
            cursor.execute(sql)

    return run


def executed_raw(sql: str) -> Statement:
    """Return a statement for the sqlite3 connection, without fetching."""
    return lambda connection: raw(connection).execute(sql)


def between(begin: str, statement: str, end: str) -> Statement:
    """Return a statement inside a transaction that begins and ends by hand."""

    def run(connection: DatabaseWrapper) -> None:
        with connection.cursor() as cursor:
            cursor.execute(begin)
            try:
                cursor.execute(statement)
            finally:
                cursor.execute(end)

    return run


@contextmanager
def received(receiver: Callable[[DatabaseWrapper], object]) -> Iterator[None]:
    """Call the function for each new connection."""

    def receive(connection: DatabaseWrapper, **kwargs: Any) -> None:
        receiver(connection)

    connection_created.connect(receive)
    try:
        yield
    finally:
        connection_created.disconnect(receive)


# Ways to add an author.


def new_names(connection: DatabaseWrapper) -> set[str]:
    return set(authors(connection).exclude(name__startswith="a").values_list("name", flat=True))


def create(connection: DatabaseWrapper, name: str = "new") -> None:
    authors(connection).create(name=name)


def create_without_autocommit(connection: DatabaseWrapper) -> None:
    connection.set_autocommit(False)
    try:
        create(connection)
        connection.commit()
    finally:
        connection.rollback()
        connection.set_autocommit(True)


def insert_by_hand(connection: DatabaseWrapper) -> None:
    with connection.cursor() as cursor:
        cursor.execute("BEGIN IMMEDIATE")
        try:
            cursor.execute(INSERT)
            cursor.execute("COMMIT")
        except BaseException:
            if raw(connection).in_transaction:  # a failed COMMIT has ended it
                cursor.execute("ROLLBACK")
            raise


def in_atomic(connection: DatabaseWrapper, statement: Statement) -> None:
    with transaction.atomic(using=connection.alias):
        statement(connection)


def create_in_atomic(connection: DatabaseWrapper) -> None:
    with transaction.atomic(using=connection.alias):
        assert authors(connection).count() >= AUTHORS
        create(connection)


def create_in_nested_atomic(connection: DatabaseWrapper) -> None:
    with transaction.atomic(using=connection.alias):
        in_atomic(connection, create)
