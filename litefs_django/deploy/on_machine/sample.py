"""Copies the first rows of each table, in a time that does not grow with the database.

A sample may lack anything, so a failure on it proves nothing (../DESIGN.md, "The pages of the rehearsal").
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from django.db import DatabaseError

# For each table.
_MAX_ROWS = 1000
_MAX_SIZE = 1 << 20  # bytes


def write_sample(connection: Any, path: Path) -> None:
    """Copy the schema and the first rows from a connection of Django. Leave out what plain SQLite cannot create."""
    with connection.cursor() as source, closing(sqlite3.connect(path)) as sample:
        # A virtual table has no root page. It comes first, because it creates the tables that store it.
        source.execute("SELECT type, name, sql, rootpage FROM sqlite_master WHERE sql NOT NULL ORDER BY rootpage")
        schema = source.fetchall()
        sample.execute("PRAGMA synchronous = OFF")
        sample.execute("BEGIN")
        for step in ("table", "index", "view", "trigger"):
            if step == "trigger":
                _delete_orphans(sample)
            for kind, name, sql, root_page in schema:
                if kind != step:
                    continue
                with suppress(sqlite3.Error, DatabaseError):  # it may need an extension or a function of the site
                    sample.execute(sql)
                    if kind == "table" and root_page:
                        _copy_rows(source, sample, name)
        sample.commit()


def _copy_rows(source: Any, sample: sqlite3.Connection, table: str) -> None:
    columns = [_quote(name) for (name,) in sample.execute("SELECT name FROM pragma_table_info(?)", [table])]
    insert = f"INSERT INTO {_quote(table)} VALUES ({', '.join('?' for _ in columns)})"
    # With "+", a column has no declared type, so Django does not convert its values.
    select = f"SELECT {', '.join(f'+{column}' for column in columns)} FROM {_quote(table)}"
    if table != "django_migrations":
        select += f" LIMIT {_MAX_ROWS}"
    size = 0
    for row in source.execute(select):
        sample.execute(insert, row)
        size += sum(len(value) for value in row if isinstance(value, str | bytes))
        if size > _MAX_SIZE:
            return


def _delete_orphans(sample: sqlite3.Connection) -> None:
    """Delete the rows that refer to a row that was not copied."""
    with suppress(sqlite3.Error):  # a table without rowid, or an invalid foreign key
        while orphans := sample.execute("PRAGMA foreign_key_check").fetchall():
            for table, rowid, *_ in orphans:
                sample.execute(f"DELETE FROM {_quote(table)} WHERE _rowid_ = ?", [rowid])


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
