"""Record what a request commits to databases that are not on LiteFS.

Such a request must not be forwarded afterwards, because the primary would commit the same again.

PostgreSQL, MySQL, Oracle and SQLite do not report whether an autocommitted statement has written, so its text decides.
In doubt, a statement counts as a write.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any, TypeVar

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper
from django.db.utils import DatabaseError

from litefs_django import conf, current_request

T = TypeVar("T")

_READING = re.compile(
    r"""[\s(]*
    (?:SELECT|VALUES|TABLE|WITH|SHOW|EXPLAIN|DESC|DESCRIBE|PRAGMA|SET|RESET|USE|LOCK|FETCH|MOVE|DECLARE|CLOSE|
    START\s+TRANSACTION|SAVEPOINT|RELEASE|ROLLBACK|ABORT|COMMIT|END|
    # Other words after BEGIN are a program in PL/SQL.
    BEGIN(?=\s*\Z|\s+(?:TRANSACTION|WORK|ISOLATION|READ|DEFERRED|IMMEDIATE|EXCLUSIVE)))\b""",
    re.IGNORECASE | re.VERBOSE,
)
# INSERT() and REPLACE() are also functions.
_WRITING = re.compile(
    r"(?<![\w.])(?:UPDATE|DELETE|MERGE|INTO|CALL|EXEC(?:UTE)?|(?:INSERT|REPLACE)(?!\s*\())\b", re.IGNORECASE
)
# Most statements contain none of these, and need no closer look.
_SUSPICIOUS = ("UPDATE", "DELETE", "MERGE", "INTO", "CALL", "EXEC", "INSERT", "REPLACE", ";")
_ROW_LOCK = re.compile(r"\bFOR\s+(?:NO\s+KEY\s+)?UPDATE\b", re.IGNORECASE)
# MySQL executes comments that begin with /*! or /*M!.
_COMMENT = r"--[^\n]*|/\*(?!M?!).*?(?:\*/|\Z)"
_FIRST_COMMENTS = re.compile(rf"(?:\s|{_COMMENT})+", re.DOTALL)
_COMMENTS_AND_QUOTES = re.compile(rf"""{_COMMENT}|'[^']*'|"[^"]*"|`[^`]*`|\$((?:[^\W\d]\w*)?)\$.*?\$\1\$""", re.DOTALL)
_CALLED = re.compile(r'(\w+)"?\s*\(')

# Functions in C come with PostgreSQL or its extensions; others write only if they are volatile, which is the default.
_WRITING_FUNCTIONS = """
    SELECT proname FROM pg_catalog.pg_proc JOIN pg_catalog.pg_language ON pg_language.oid = prolang
    WHERE provolatile = 'v' AND lanname NOT IN ('internal', 'c')
"""
# By the alias of the database.
_writing_functions: dict[str, frozenset[str]] = {}


def track_commits() -> None:
    connection_created.connect(_add_wrapper, dispatch_uid=__name__)
    for connection in connections.all(initialized_only=True):
        _add_wrapper(connection)
    if not hasattr(CursorWrapper.callproc, "__wrapped__"):
        CursorWrapper.callproc = _track_procedures(CursorWrapper.callproc)  # type: ignore[method-assign]


def _add_wrapper(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    if not conf.uses_litefs(connection.settings_dict) and _track_statement not in connection.execute_wrappers:
        # First, because connection.execute_wrapper() removes the last one when its block ends.
        connection.execute_wrappers.insert(0, _track_statement)
        find_writing_functions(connection)


def _track_statement(execute: Callable[..., T], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> T:
    connection = context["connection"]
    if current_request.get() is None or not may_write(connection, sql):
        return execute(sql, params, many, context)
    return _write(connection, lambda: execute(sql, params, many, context), many=many)


def _track_procedures(callproc: Callable[..., T]) -> Callable[..., T]:
    """Return `callproc` with tracking, because Django calls no execute wrappers for it."""

    @wraps(callproc)
    def tracked(cursor: CursorWrapper, procname: Any, *args: Any, **kwargs: Any) -> T:
        connection = cursor.db
        if current_request.get() is None or conf.uses_litefs(connection.settings_dict):
            return callproc(cursor, procname, *args, **kwargs)
        call = f"{_as_text(connection, procname)}("
        # PostgreSQL's driver calls a function in a SELECT.
        if connection.vendor == "postgresql" and not _calls_writing_function(connection, call):
            return callproc(cursor, procname, *args, **kwargs)
        return _write(connection, lambda: callproc(cursor, procname, *args, **kwargs))

    return tracked


def _write(connection: BaseDatabaseWrapper, execute: Callable[[], T], *, many: bool = False) -> T:
    current_request.raise_if_forwarding()
    try:
        result = execute()
    except BaseException:
        # A statement that fails has written nothing, unless it ran for several rows or its result was lost.
        if many or not connection.is_usable():
            _record(connection)
        raise
    _record(connection)
    return result


def _record(connection: BaseDatabaseWrapper) -> None:
    """Record the commit of this write, at the end of its transaction if there is one."""
    if not connection.in_atomic_block:
        current_request.record_commit_elsewhere()
        return
    hooks = connection.run_on_commit
    if (
        not hooks
        or hooks[0][1] is not current_request.record_commit_elsewhere
        or hooks[0][0] - {*connection.savepoint_ids}
    ):
        # First, because an error in another hook skips those after it.
        connection.on_commit(current_request.record_commit_elsewhere)
        hooks.insert(0, hooks.pop())


def find_writing_functions(connection: BaseDatabaseWrapper) -> None:
    """Ask PostgreSQL once per process for the functions that may write.

    Do nothing in a transaction, which an error would abort: some servers do not let every user read the list.
    """
    if connection.vendor != "postgresql" or connection.alias in _writing_functions or not connection.get_autocommit():
        return
    names: list[tuple[str]] = []
    with suppress(DatabaseError), connection.wrap_database_errors, connection.connection.cursor() as cursor:
        cursor.execute(_WRITING_FUNCTIONS)
        names = cursor.fetchall()
    _writing_functions[connection.alias] = frozenset(name for (name,) in names)


def may_write(connection: BaseDatabaseWrapper, query: Any) -> bool:
    """Return False if the query certainly only reads. It is whatever the database's driver accepts."""
    sql = _as_text(connection, query)
    return not _only_reads(sql) or _calls_writing_function(connection, sql)


def _as_text(connection: BaseDatabaseWrapper, query: Any) -> str:
    """Return the SQL of a str, a lazy str, bytes, or an object of psycopg.sql."""
    if isinstance(query, (bytes, bytearray)):
        return query.decode(errors="replace")
    return str(query.as_string(connection.connection) if hasattr(query, "as_string") else query)


def _calls_writing_function(connection: BaseDatabaseWrapper, sql: str) -> bool:
    """Return True if `sql` contains the name of a function that `find_writing_functions` has found."""
    if not (functions := _writing_functions.get(connection.alias)):
        return False
    return any(name in functions or name.lower() in functions for name in _CALLED.findall(sql))


def _only_reads(sql: str) -> bool:
    starts_reading = _READING.match(sql)
    if not starts_reading and sql[:1].isalpha():
        return False
    upper = sql.upper()
    if starts_reading and not any(text in upper for text in _SUSPICIOUS):
        return True
    if "\\" in sql or "#" in sql:
        # The end of a literal or a comment depends on the database.
        sql = sql[match.end() :] if (match := _FIRST_COMMENTS.match(sql)) else sql
    else:
        sql = _COMMENTS_AND_QUOTES.sub(" ", sql)
    statements = [statement for statement in _ROW_LOCK.sub(" ", sql).split(";") if statement.strip()]
    return all(_READING.match(statement) and not _WRITING.search(statement) for statement in statements)
