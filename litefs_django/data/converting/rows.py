"""Copies the rows and the sequence of a table with SQL."""

import json
import math
import sqlite3
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from django.db import connection
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.duration import duration_microseconds

from litefs_django.data.converting.tables import BATCH, ChangedValueError, Table

Row = dict[str, Any]  # by the names of the columns in SQLite

# A column can take its default from a sequence that it does not own.
_POSTGRESQL_SEQUENCE = """
    SELECT coalesce(
        substring(pg_get_expr(adbin, adrelid) FROM '^nextval[(]''(.*)''::regclass[)]$'),
        pg_get_serial_sequence(attrelid::regclass::text, attname)
    )::regclass::text
    FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    WHERE attrelid = quote_ident(%s)::regclass AND attname = %s
"""
_MYSQL_LAST_ID = (
    "SELECT auto_increment - 1 FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s"
)


@contextmanager
def protect_from_triggers(tables: list[Table]) -> Iterator[None]:
    """Keep triggers from repeating their work in these tables. They still fill others, such as a search index."""
    names = {table.name for table in tables}

    def authorize(action: int, table: str | None, column: object, database: object, trigger: str | None) -> int:
        is_write = action in (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE)
        return sqlite3.SQLITE_IGNORE if trigger and is_write and table in names else sqlite3.SQLITE_OK

    connection.connection.set_authorizer(authorize)
    try:
        yield
    finally:
        connection.connection.set_authorizer(None)


def copy_rows(old: BaseDatabaseWrapper, table: Table) -> None:
    """Replace the rows that the migrations have created. Raise ChangedValueError if SQLite cannot store a value."""
    writer = _RowWriter(table)
    connection.connection.execute(f"DELETE FROM {_quote(table.name)}")
    with closing(_read(old, table, writer.columns)) as rows:
        for row in rows:
            writer.insert(row)


class _RowWriter:
    """Writes to a table with sqlite3's own connection: Django's cursor would keep all values if DEBUG is True."""

    def __init__(self, table: Table) -> None:
        self.columns = [column for column in table.old_columns if column not in table.generated]
        self._table = table
        self._execute = connection.connection.execute
        self._types = {column: _field_type(field) for column, field in table.fields.items()}
        self._without_field = [column for column in self.columns if column not in table.fields]
        self._key = table.key if set(table.key) <= set(self.columns) else []

        placeholders = ", ".join("?" for _ in self.columns)
        self._insert = f"INSERT INTO {_quote(table.name)} ({_quote(*self.columns)}) VALUES ({placeholders})"
        condition = " AND ".join(f"{_quote(column)} IS ?" for column in self._key) or "rowid = last_insert_rowid()"
        self._select = f"SELECT {_quote(*self._without_field)} FROM {_quote(table.name)} WHERE {condition}"

    def insert(self, row: Row) -> None:
        values = {}
        for column, value in row.items():
            try:
                values[column] = _adapt(value, self._types.get(column))
            except ValueError as error:
                raise ChangedValueError(self._table, self._identify(row), column, old=value, new=error) from error
        try:
            self._execute(self._insert, list(values.values()))
        except sqlite3.IntegrityError as error:
            raise self._as_constraint_error(row, error) from error
        if self._without_field:
            self._compare_without_field(row, values)

    def _compare_without_field(self, row: Row, values: Row) -> None:
        """Read back the columns that no model has. comparison.py reads the others later, through the ORM."""
        stored = self._execute(self._select, [values[column] for column in self._key]).fetchone()
        for index, column in enumerate(self._without_field):
            new = stored[index] if stored else None
            if not _is_stored(row[column], values[column], new):
                raise ChangedValueError(self._table, self._identify(row), column, old=row[column], new=new)

    def _as_constraint_error(self, row: Row, error: sqlite3.IntegrityError) -> ChangedValueError:
        # Only SQLite's message names the columns. If it names a constraint instead, show the whole row.
        words = str(error).replace(".", " ").replace(",", " ").split()
        named = {column: value for column, value in row.items() if column in words} or row
        shown = next(iter(named.values())) if len(named) == 1 else named
        fix = "Change this row in the old database, or remove the constraint."
        return ChangedValueError(self._table, self._identify(row), ", ".join(named), old=shown, new=error, fix=fix)

    def _identify(self, row: Row) -> object:
        """Return a row's primary key for an error, or all its values if it has none."""
        key = tuple(row[column] for column in self._key or self.columns)
        return key[0] if len(key) == 1 else key


def copy_sequence(old: BaseDatabaseWrapper, table: Table) -> str | None:
    """Continue with the id that the old database would assign next. Return the name of its sequence, if it has one."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT sql FROM sqlite_master WHERE type = 'table' AND name = %s", [table.name])
        (sql,) = cursor.fetchone()
        if "AUTOINCREMENT" not in sql.upper() or not table.key or table.key[0] not in table.old_columns:
            return None
        name, last_id = _read_sequence(old, table)
        if last_id > 0:
            cursor.execute("UPDATE sqlite_sequence SET seq = max(seq, %s) WHERE name = %s", [last_id, table.name])
            if not cursor.rowcount:
                cursor.execute("INSERT INTO sqlite_sequence VALUES (%s, %s)", [table.name, last_id])
    return name


def _read_sequence(old: BaseDatabaseWrapper, table: Table) -> tuple[str | None, int]:
    """Return the name of the old table's sequence, which only PostgreSQL has, and the last used id or 0."""
    with old.cursor() as cursor:
        if old.vendor == "mysql":
            cursor.execute("/*!80003 SET information_schema_stats_expiry = 0 */")  # the default is one day
            cursor.execute(_MYSQL_LAST_ID, [table.old_name])
            return None, int(cursor.fetchone()[0] or 0)
        if old.vendor == "postgresql":
            cursor.execute(_POSTGRESQL_SEQUENCE, [table.old_name, table.old_columns[table.key[0]]])
            (name,) = cursor.fetchone()
            if name is not None:
                # After RESTART WITH or setval(..., false), last_value has not been used yet.
                cursor.execute(f"SELECT last_value - (NOT is_called)::int FROM {name}")
                return name, int(cursor.fetchone()[0] or 0)
    return None, 0


def _quote(*names: str) -> str:
    """Return the names for SQLite, separated by commas."""
    return ", ".join(map(connection.ops.quote_name, names))


def _field_type(field: Any) -> str:
    """Return a field's internal type. A foreign key has that of its target."""
    return _field_type(field.target_field) if field.is_relation else str(field.get_internal_type())


def _read(old: Any, table: Table, columns: list[str]) -> Generator[Row]:
    """Yield these columns of each row in the old database."""
    names = ", ".join(old.ops.quote_name(table.old_columns[column]) for column in columns)
    # Django's cursor for MySQL would load the whole table.
    cursors = getattr(old.Database, "cursors", None) if old.vendor == "mysql" else None
    with (
        old.wrap_database_errors,
        old.connection.cursor(cursors.SSCursor) if cursors else old.chunked_cursor() as cursor,
    ):
        cursor.execute(f"SELECT {names} FROM {old.ops.quote_name(table.old_name)}")
        while batch := cursor.fetchmany(BATCH):
            yield from (dict(zip(columns, row, strict=True)) for row in batch)


def _adapt(value: Any, field_type: str | None) -> Any:
    """Return the value as Django stores it in SQLite, where lookups compare that text. Raise ValueError."""
    match value:
        case str() if field_type == "JSONField":
            text = json.dumps(json.loads(value))
            # A number with more digits than a float keeps its old form.
            return text if json.loads(text, parse_float=Decimal) == json.loads(value, parse_float=Decimal) else value
        case str() | UUID() if field_type == "UUIDField":
            return UUID(str(value)).hex
        case list() | dict():
            return json.dumps(value, default=str)
        case datetime():
            return connection.ops.adapt_datetimefield_value(value)
        case timedelta():
            return _check(duration_microseconds(value))
        case date() | time() | UUID():
            return str(value)
        case Decimal() if value.is_finite():
            return str(value)
    return _check(value)


def _check(value: Any) -> Any:
    """Return the value. Raise ValueError if SQLite has no type for it, or would store NULL, as for NaN."""
    if isinstance(value, int) and not -(2**63) <= value < 2**63:
        raise ValueError(f"{value} needs more than 64 bits")
    is_nan = isinstance(value, float) and math.isnan(value)
    if is_nan or not isinstance(value, int | float | str | bytes | memoryview | None):
        raise ValueError(f"cannot store {value!r}")
    return value


def _is_stored(old: object, sent: object, new: object) -> bool:
    """Return True if SQLite has kept a value. It converts between text and numbers, depending on the column's type."""
    if isinstance(old, Decimal) and isinstance(new, int | float):
        return old == Decimal(str(new))
    return new == sent or str(new) == str(sent)
