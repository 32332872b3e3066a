"""Splits and classifies SQL without a database: does a statement read, write, begin or commit?

The first keyword decides for most statements, and SQLite's own parser for PRAGMAs. `classify_sql` returns None for the
rest: the caller asks SQLite with EXPLAIN (`explains_write`), but never for a PRAGMA, which EXPLAIN would run. In doubt
a statement is a write, which costs a read the writer lock.
"""

import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from typing import Any


class StatementKind(Enum):
    """Kinds of statements that need different locks or checks."""

    READ = "read"
    WRITE = "write"
    # Python's sqlite3 counts their rows, and with AUTOCOMMIT=False begins a transaction before them.
    DML = "dml"
    BEGIN = "begin"
    BEGIN_WRITE = "begin write"
    SAVEPOINT = "savepoint"
    # Commits if it releases the savepoint that began the transaction.
    RELEASE = "release"
    COMMIT = "commit"
    # Includes ROLLBACK TO, after which the transaction continues.
    ROLLBACK = "rollback"
    PRAGMA = "pragma"
    ATTACH = "attach"
    VACUUM = "vacuum"
    VACUUM_INTO = "vacuum into"


# White space, comments, empty statements and byte order marks, which SQLite ignores before and between words.
_SKIPPED = r"(?:[\s;\ufeff]|--[^\n]*+|/\*.*?(?:\*/|\Z))*+"
_NOTHING = re.compile(_SKIPPED, re.DOTALL)
# The text that Python's sqlite3 skips before the first word (statement.c: lstrip_sql).
_BLANKS = re.compile(r"(?:\s|--[^\n]*+|/\*.*?\*/)*+", re.DOTALL | re.ASCII)
_FIRST_WORDS = re.compile(f"{_SKIPPED}([A-Za-z]+)(?:{_SKIPPED}([A-Za-z]+))?", re.DOTALL)
_ATTACH_PARAMETER = re.compile(r"ATTACH\s+(?:DATABASE\s+)?[?:@$]\w*\s+(?:AS\s+)?\S+\s*;?\s*\Z", re.IGNORECASE)
_NAME = r"""(?:\w+|"[^"]*"|'[^']*'|`[^`]*`|\[[^\]]*\])"""
_VACUUM_INTO = re.compile(f"VACUUM{_SKIPPED}(?:{_NAME}{_SKIPPED})?INTO\\b", re.IGNORECASE | re.DOTALL)

# Semicolons with the blanks after them, and what can contain semicolons: comments and quoted text. An unclosed
# comment or quote extends to the end.
_TOKENS = re.compile(
    r"""
    ;[\s;]*+ | --[^\n]*+ | /\*.*?(?:\*/|\Z) |
    '[^']*+(?:'|\Z) | "[^"]*+(?:"|\Z) | `[^`]*+(?:`|\Z) | \[[^\]]*+(?:\]|\Z)
    """,
    re.DOTALL | re.VERBOSE,
)
_CREATE_TRIGGER = re.compile(
    f"{_SKIPPED}(?:EXPLAIN\\b{_SKIPPED}(?:QUERY\\b{_SKIPPED}PLAN\\b{_SKIPPED})?)?"
    f"CREATE\\b{_SKIPPED}(?:TEMP(?:ORARY)?\\b{_SKIPPED})?TRIGGER\\b",
    re.DOTALL | re.IGNORECASE,
)
_END = re.compile(f"{_SKIPPED}END{_SKIPPED}", re.DOTALL | re.IGNORECASE)

_KINDS = {
    "SELECT": StatementKind.READ,
    "VALUES": StatementKind.READ,
    "ATTACH": StatementKind.ATTACH,
    "DETACH": StatementKind.READ,
    "INSERT": StatementKind.DML,
    "UPDATE": StatementKind.DML,
    "DELETE": StatementKind.DML,
    "REPLACE": StatementKind.DML,
    "CREATE": StatementKind.WRITE,
    "DROP": StatementKind.WRITE,
    "ALTER": StatementKind.WRITE,
    "REINDEX": StatementKind.WRITE,
    "ANALYZE": StatementKind.WRITE,
    "VACUUM": StatementKind.VACUUM,
    "BEGIN": StatementKind.BEGIN,
    "COMMIT": StatementKind.COMMIT,
    "END": StatementKind.COMMIT,
    "SAVEPOINT": StatementKind.SAVEPOINT,
    "RELEASE": StatementKind.RELEASE,
    "ROLLBACK": StatementKind.ROLLBACK,
    "PRAGMA": StatementKind.PRAGMA,
    # EXPLAIN PRAGMA runs the PRAGMA.
    "EXPLAIN": StatementKind.PRAGMA,
}

# PRAGMAs that write to the database, and those that do so only with a value.
_WRITING = {"incremental_vacuum", "optimize", "wal_checkpoint"}
_WRITING_WITH_VALUE = {
    "application_id",
    "auto_vacuum",
    "default_cache_size",
    "encoding",
    "schema_version",
    "user_version",
}

# LiteFS exits on the replicas if journal_mode leaves WAL, and on the primary if the page size changes. With
# locking_mode=EXCLUSIVE writes fail.
UNSAFE_PRAGMAS = {"journal_mode", "page_size", "locking_mode", "auto_vacuum"}
_DEFAULTS = {"journal_mode": "wal", "page_size": "4096", "locking_mode": "normal", "auto_vacuum": "0"}
_AUTO_VACUUM = {"none": "0", "full": "1", "incremental": "2"}


@dataclass(frozen=True, slots=True)
class Pragma:
    """A PRAGMA as SQLite parses it. `schema` is None if the statement names none."""

    name: str
    value: str | None
    schema: str | None

    @property
    def is_unsafe(self) -> bool:
        """True if it sets a value that must not change on LiteFS."""
        return self.name in UNSAFE_PRAGMAS and self.value is not None

    @property
    def disables_checkpoints(self) -> bool:
        """True if the WAL would grow without limit. SQLite reads a value that is not a number as 0."""
        if self.name != "wal_autocheckpoint" or self.value is None:
            return False
        return re.match("[+]?0*[1-9]", self.value) is None

    @property
    def is_ignored(self) -> bool:
        """True if it has no effect in OPTIONS["init_command"], unless another program has created the database."""
        return self.disables_checkpoints or (self.is_unsafe and not self.has_value(_DEFAULTS[self.name]))

    def has_value(self, current: object) -> bool:
        """True if it sets the value that the database has."""
        value = str(self.value).lower()
        return str(current).lower() in (value, _AUTO_VACUUM.get(value))

    @property
    def writes(self) -> bool:
        return self.name in _WRITING or (self.name in _WRITING_WITH_VALUE and self.value is not None)


def classify_sql(sql: str) -> StatementKind | None:
    """Return the statement's kind by its first words, None if they do not decide."""
    match = _FIRST_WORDS.match(sql)
    if match is None:
        return None
    keyword = match[1].upper()
    kind = _KINDS.get(keyword)
    if kind is StatementKind.BEGIN and (match[2] or "").upper() in ("IMMEDIATE", "EXCLUSIVE"):
        return StatementKind.BEGIN_WRITE
    if kind is StatementKind.DML and not _BLANKS.fullmatch(sql, 0, match.start(1)):
        # Python's sqlite3 does not find the first word here, and so does not treat the statement as DML.
        return StatementKind.WRITE
    if keyword == "VACUUM" and _VACUUM_INTO.match(sql, match.start(1)):
        return StatementKind.VACUUM_INTO
    return kind


def is_empty(sql: str) -> bool:
    """True if there is nothing to run but white space, comments and semicolons."""
    return bool(_NOTHING.fullmatch(sql))


def _find_arguments(refused: int, parse: Callable[[sqlite3.Connection], object]) -> tuple[Any, ...] | None:
    """Call `parse` with an empty database, and return the arguments of the action `refused`. Ignore SQLite's errors.

    The authorizer gets the arguments, and forbids to run the statement (sqlite3_set_authorizer).
    """
    found: list[tuple[Any, ...]] = []

    def authorize(action: int, *arguments: str | None) -> int:
        if action != refused:
            return sqlite3.SQLITE_OK
        found.append(arguments)
        return sqlite3.SQLITE_DENY

    with closing(sqlite3.connect(":memory:")) as scratch, suppress(sqlite3.Error):
        scratch.set_authorizer(authorize)
        parse(scratch)
    return found[0] if found else None


@lru_cache(maxsize=256)
def parse_pragma(sql: str) -> Pragma | None:
    """Return the PRAGMA that this PRAGMA or EXPLAIN statement runs, None if it runs none."""

    def parse(scratch: sqlite3.Connection) -> None:
        try:
            scratch.execute(sql)
        except sqlite3.OperationalError as error:
            # A PRAGMA of an attached database. The error quotes its name as the statement does.
            scratch.execute(f"ATTACH ':memory:' AS {str(error).removeprefix('unknown database ')}")
            scratch.execute(sql)

    arguments = _find_arguments(sqlite3.SQLITE_PRAGMA, parse)
    if arguments is None:
        return None
    name, value, schema, _ = arguments
    return Pragma(name.lower(), value, schema)


def attached_file(sql: str, parameters: Any) -> str | None:
    """Return the file that this ATTACH opens, None if it is an expression."""
    arguments = _find_arguments(sqlite3.SQLITE_ATTACH, lambda scratch: scratch.execute(sql, parameters))
    if arguments is None:
        return None
    # The authorizer gets the file's name only if it is a literal.
    file: str | None = arguments[0]
    if file is None and _ATTACH_PARAMETER.search(sql):
        values = list(parameters.values() if isinstance(parameters, Mapping) else parameters)
        return str(values[0]) if len(values) == 1 else None
    return file


def vacuum_target(sql: str, parameters: Any) -> str | None:
    """Return the file that this VACUUM INTO writes, as SQLite computes it; None if that fails."""
    match = _VACUUM_INTO.search(sql)
    if match is None:
        return None
    expression = sql[match.end() :]
    with closing(sqlite3.connect(":memory:")) as scratch:
        try:
            (target,) = scratch.execute(f"SELECT {expression}", parameters).fetchone()
        except sqlite3.Error:
            return None
    return str(target)


def explains_write(rows: Iterable[tuple[Any, ...]], *, ignores_temporary: bool = False) -> bool:
    """True if EXPLAIN's rows begin a write transaction: Transaction with a P2 other than 0 (sqlite.org/opcode.html).

    P1 is the number of the database. Temporary tables are in database 1, which `ignores_temporary` leaves out.
    """
    for _address, opcode, p1, p2, *_ in rows:
        is_ignored = ignores_temporary and p1 == 1
        if opcode == "Transaction" and p2 != 0 and not is_ignored:
            return True
    return False


def split_script(script: str) -> Iterator[str]:
    """Yield the statements of a script, each with its semicolon, as sqlite3_complete() finds them.

    The statement of a trigger contains others: it ends with "; END;". The time is linear in the length of the script.
    """
    begin = previous = 0
    is_trigger = None
    for token in _TOKENS.finditer(script):
        if script[token.start()] != ";":
            continue
        if is_trigger is None:
            is_trigger = _CREATE_TRIGGER.match(script, begin, token.start()) is not None
        is_end = not is_trigger or (previous > begin and _END.fullmatch(script, previous, token.start()))
        previous = token.end()
        if is_end:
            statement = script[begin : token.start() + 1]
            if not is_empty(statement):
                yield statement
            begin = previous
            is_trigger = None
    if not is_empty(script[begin:]):
        yield script[begin:]
