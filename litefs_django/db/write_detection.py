"""Decides if a query may write, for any of Django's backends.

PostgreSQL, MySQL, Oracle and SQLite do not report whether an autocommitted statement has written, so its text decides.
In doubt, a statement counts as a write.
"""

import re
from contextlib import suppress
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import DatabaseError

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
    sql = as_text(connection, query)
    return not _only_reads(sql) or calls_writing_function(connection, sql)


def as_text(connection: BaseDatabaseWrapper, query: Any) -> str:
    """Return the SQL of a str, a lazy str, bytes, or an object of psycopg.sql."""
    if isinstance(query, (bytes, bytearray)):
        return query.decode(errors="replace")
    return str(query.as_string(connection.connection) if hasattr(query, "as_string") else query)


def calls_writing_function(connection: BaseDatabaseWrapper, sql: str) -> bool:
    """Return True if `sql` contains the name of a function that `find_writing_functions` has found."""
    functions = _writing_functions.get(connection.alias)
    if not functions:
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
        if match := _FIRST_COMMENTS.match(sql):
            sql = sql[match.end() :]
    else:
        sql = _COMMENTS_AND_QUOTES.sub(" ", sql)
    statements = [statement for statement in _ROW_LOCK.sub(" ", sql).split(";") if statement.strip()]
    return all(_READING.match(statement) and not _WRITING.search(statement) for statement in statements)
