"""The kind of a statement on its connection. Rejects statements that would break LiteFS."""

import sqlite3
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Any, Protocol
from urllib.parse import parse_qs, unquote, urlsplit

from litefs_django.db.backends.sqlite3 import sql_parser
from litefs_django.db.backends.sqlite3.connection_state import Setup
from litefs_django.db.backends.sqlite3.sql_parser import Pragma, StatementKind
from litefs_django.system.interrupts import run_locked, run_with_cleanup

# A query without rows, in place of a PRAGMA that must not run.
_NOTHING = "SELECT NULL LIMIT 0"


class _Reads(Protocol):
    statement_lock: RLock


class _Connection(Protocol):
    """The backend's sqlite3.Connection, or the rehearsal's (deploy/on_machine/refusing.py)."""

    setup: Setup
    is_writable: bool

    @property
    def reads(self) -> _Reads: ...


def check_statement(connection: _Connection, sql: str, parameters: Any, mount_path: Path) -> tuple[StatementKind, str]:
    """Return the statement's kind, and the SQL to run, which differs for ignored PRAGMAs.

    Raise NotSupportedError, on every node, for one that would break LiteFS.
    """
    kind = sql_parser.classify_sql(sql)
    connection.setup.note_statement(kind, sql)
    if kind is StatementKind.PRAGMA:
        pragma = sql_parser.parse_pragma(sql)
        if pragma is None:
            return StatementKind.READ, sql
        return _check_pragma(connection, pragma, sql)
    if kind is StatementKind.ATTACH:
        _check_attached(sql_parser.attached_file(sql, parameters), mount_path)
        return StatementKind.READ, sql
    if kind is StatementKind.VACUUM:
        raise _as_shrinking_error("VACUUM")
    if kind is StatementKind.VACUUM_INTO:
        _check_vacuum_target(sql_parser.vacuum_target(sql, parameters), mount_path)
        return StatementKind.READ, sql
    if kind is None:
        kind = StatementKind.WRITE if _may_write(connection, sql, parameters) else StatementKind.READ
    elif kind is StatementKind.WRITE and not connection.setup.is_complete:
        # CREATE TEMP TABLE, or CREATE TABLE IF NOT EXISTS for one that exists, must not wait for other writers.
        writes = _explains_write(connection, sql, parameters, ignores_temporary=True)
        if writes is False:
            kind = StatementKind.READ
    return kind, sql


def _check_pragma(connection: _Connection, pragma: Pragma, sql: str) -> tuple[StatementKind, str]:
    """Return a PRAGMA's kind and SQL. To ignore it, only read its value, as SQLite does if it cannot set one."""
    if pragma.name == "incremental_vacuum":
        if connection.setup.is_complete:
            raise _as_shrinking_error("PRAGMA incremental_vacuum")
        return StatementKind.READ, _NOTHING
    if pragma.name == "optimize" and not connection.is_writable:
        # A replica gets the primary's statistics.
        return StatementKind.READ, _NOTHING
    schema = f'"{pragma.schema}".' if pragma.schema else ""
    query = f"PRAGMA {schema}{pragma.name}"
    if pragma.disables_checkpoints:
        # The WAL would grow until the disk is full.
        return StatementKind.READ, query
    if pragma.is_unsafe:
        ((current,),) = _fetch(connection, query)
        if not pragma.has_value(current):
            if connection.setup.is_complete:
                raise sqlite3.NotSupportedError(
                    f"PRAGMA {pragma.name} = {pragma.value} is not supported: the value is {current!r} and must not "
                    "change on LiteFS."
                )
            return StatementKind.READ, query
    kind = StatementKind.WRITE if pragma.writes else StatementKind.READ
    return kind, sql


def _fetch(connection: _Connection, sql: str, parameters: Any = ()) -> list[Any]:
    """Return the rows of a query of this module, with str for text whatever the connection's text_factory is."""
    assert isinstance(connection, sqlite3.Connection)

    def fetch() -> list[Any]:
        connection.text_factory = str
        return sqlite3.Cursor(connection).execute(sql, parameters).fetchall()

    def fetch_and_restore() -> list[Any]:
        restore = partial(setattr, connection, "text_factory", connection.text_factory)
        return run_with_cleanup(restore, fetch)

    return run_locked(connection.reads.statement_lock, fetch_and_restore)


# The results of EXPLAIN, by SQL.
_known_to_write: dict[str, bool] = {}
_MAX_KNOWN = 1000


def _may_write(connection: _Connection, sql: str, parameters: Any) -> bool:
    """Return False if EXPLAIN shows that the statement only reads."""
    known = _known_to_write.get(sql)
    if known is None:
        known = _explains_write(connection, sql, parameters, ignores_temporary=False)
        if known is None:
            return True
        if len(_known_to_write) >= _MAX_KNOWN:
            _known_to_write.clear()
        _known_to_write[sql] = known
    return known


def _explains_write(connection: _Connection, sql: str, parameters: Any, *, ignores_temporary: bool) -> bool | None:
    """Return True if EXPLAIN shows a write; None after an error, which running the statement will raise again."""
    try:
        program = _fetch(connection, f"EXPLAIN {sql}", parameters)
    except sqlite3.Error:
        return None
    return sql_parser.explains_write(program, ignores_temporary=ignores_temporary)


def _as_shrinking_error(statement: str) -> sqlite3.NotSupportedError:
    """Return the error for a statement that would make the database smaller.

    LiteFS fails in a commit that shrinks a database by 256 pages, and in all later ones (v0.5.14, db.go, checksum).
    SQLite ignores that, and acknowledges them.
    """
    return sqlite3.NotSupportedError(
        f"{statement} is not supported: it can stop LiteFS's replication. To make the file smaller, use litefs_shrink."
    )


def _check_attached(file: str | None, mount_path: Path) -> None:
    """Raise NotSupportedError for a file on the mount unless it is attached read-only.

    SQLite would write to it without the guards, and create a plain file where LiteFS is not mounted.
    """
    if file is None or (_is_inside(mount_path, file) and not _is_read_only_uri(file)):
        raise sqlite3.NotSupportedError(
            f"ATTACH of {file or 'an expression'!r} is not supported: attach a database on {mount_path} read-only, "
            f"as 'file:{mount_path}/NAME?mode=ro'. To write to it, add it to DATABASES."
        )


def _check_vacuum_target(file: str | None, mount_path: Path) -> None:
    if file is None or _is_inside(mount_path, file):
        raise sqlite3.NotSupportedError(
            f"VACUUM INTO {file or 'an expression'!r} is not supported: choose a file outside of {mount_path}."
        )


def _is_read_only_uri(file: str) -> bool:
    modes = parse_qs(urlsplit(file).query).get("mode", [""])
    return file.startswith("file:") and modes[-1] == "ro"


def _is_inside(directory: Path, file: str) -> bool:
    uri = urlsplit(file)
    path = Path(unquote(uri.path) if uri.scheme == "file" else file)
    return path.resolve().is_relative_to(directory.resolve())
