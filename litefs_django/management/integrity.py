"""Checks of a copied database, with the site's own collations, functions and extensions.

Indexes, constraints and generated columns can use collations, functions and extensions that the site registers on its
connections: in receivers of connection_created, in a backend of its own, or in OPTIONS["init_command"].
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.management.copying import CopyError, open_plain_file, open_reader, plain_file_uri

_SCHEMA = "litefs_copy"


@contextmanager
def open_like_site(database: DatabaseWrapper, path: Path) -> Iterator[tuple[sqlite3.Cursor, str]]:
    """Open a copied database read-only, with the SQL of the site. Yield a cursor and the name of the copy's schema.

    The copy is attached to a connection that is complete: receivers of connection_created may write or run PRAGMAs,
    which must not change the copy or fail on it.
    """
    with ExitStack() as stack:
        connection = stack.enter_context(open_reader(database)).connection
        connection.is_customized = True  # prevents reuse
        cursor, schema = sqlite3.Cursor(connection), _SCHEMA
        try:
            cursor.execute(f"ATTACH ? AS {schema}", [plain_file_uri(path, "mode=ro")])
        except sqlite3.Error:
            # SQLite cannot attach a database with a view on "main.table", or in another encoding.
            cursor, schema = stack.enter_context(closing(open_plain_file(path, "mode=ro"))).cursor(), "main"
        yield cursor, schema


def check_integrity(cursor: sqlite3.Cursor, name: str, schema: str = "main") -> str:
    """Run SQLite's integrity check and return its result. Raise CopyError if it finds damage.

    SQLite cannot check a table with a collation or function that is not registered. The result names these tables.
    """
    if not _check(cursor, name, f"{schema}.integrity_check(5)"):
        return "integrity check passed"
    reasons = {
        table: _check(cursor, name, f"{schema}.integrity_check({_quoted(table)})") for table in _tables(cursor, schema)
    }
    unchecked = [f"{table} ({reason})" for table, reason in reasons.items() if reason]
    return f"integrity check passed, except for tables that SQLite cannot check here: {', '.join(unchecked)}"


def _check(cursor: sqlite3.Cursor, name: str, pragma: str) -> str:
    """Return the error if SQLite cannot compile the SQL of the schema, otherwise "". Raise CopyError for damage."""
    try:
        found = [str(line) for (line,) in cursor.execute(f"PRAGMA {pragma}")]
    except sqlite3.DatabaseError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF  # an error of a guarded connection has none
        if code == sqlite3.SQLITE_ERROR:
            return str(error)
        if code != sqlite3.SQLITE_CORRUPT:
            raise
        found = [str(error)]
    if found != ["ok"]:
        raise CopyError(f"{name} is damaged. SQLite reports: {'; '.join(found[:5])}.")
    return ""


def count_rows(cursor: sqlite3.Cursor, schema: str = "main") -> dict[str, int]:
    """Return the number of rows per table, without the tables of SQLite and its extensions."""
    counts = {}
    for table in _tables(cursor, schema):
        # An index can have a collation that is not registered.
        cursor.execute(f"SELECT count(*) FROM {schema}.{_quoted(table)} NOT INDEXED")
        (counts[table],) = cursor.fetchone()
    return counts


def _tables(cursor: sqlite3.Cursor, schema: str) -> list[str]:
    cursor.execute(
        f"SELECT name FROM {schema}.sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' "
        "AND sql NOT LIKE 'CREATE VIRTUAL%'"
    )
    return [name for (name,) in cursor.fetchall()]


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
