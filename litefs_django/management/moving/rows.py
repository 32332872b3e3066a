"""Copies the rows and the sequence of a table with SQL."""

from __future__ import annotations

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

from litefs_django.management.moving.tables import BATCH, ChangedValueError, Table

CHANGE = "Change this value in the old database, or the type of its column."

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
    """Replace the rows that the migrations have created. Compare the columns that the ORM cannot read."""
    quote = connection.ops.quote_name
    columns = [each for each in table.old_columns if each not in table.generated]
    types = {column: _field_type(field) for column, field in table.fields.items()}
    insert = (
        f"INSERT INTO {quote(table.name)} ({', '.join(map(quote, columns))}) VALUES (?{', ?' * (len(columns) - 1)})"
    )
    without_field = [each for each in columns if each not in table.fields]
    by_key = table.key if set(table.key) <= set(columns) else []
    select = f"SELECT {', '.join(map(quote, without_field))} FROM {quote(table.name)} WHERE "
    select += " AND ".join(f"{quote(each)} IS ?" for each in by_key) or "rowid = last_insert_rowid()"
    execute = connection.connection.execute  # Django's cursor would keep the values if DEBUG is True
    execute(f"DELETE FROM {quote(table.name)}")
    with closing(_read(old, table, columns)) as rows:
        for row in rows:
            key = tuple(row[each] for each in by_key or columns)
            key = key[0] if len(key) == 1 else key
            values = {}
            for column, value in row.items():
                try:
                    values[column] = _adapt(value, types.get(column))
                except ValueError as error:
                    raise ChangedValueError(table, key, column, value, error, CHANGE) from error
            try:
                execute(insert, list(values.values()))
            except sqlite3.IntegrityError as error:
                # SQLite's message names the column or the constraint.
                words = str(error).replace(".", " ").replace(",", " ").split()
                named = {each: row[each] for each in columns if each in words} or row
                shown = next(iter(named.values())) if len(named) == 1 else named
                fix = "Change this row in the old database, or remove the constraint."
                raise ChangedValueError(table, key, ", ".join(named), shown, error, fix) from error
            if without_field:
                stored = execute(select, [values[each] for each in by_key]).fetchone() or [None] * len(without_field)
                for column, new in zip(without_field, stored, strict=True):
                    if not _is_stored(row[column], values[column], new):
                        raise ChangedValueError(table, key, column, row[column], new, CHANGE)


def copy_sequence(old: BaseDatabaseWrapper, table: Table) -> str | None:
    """Continue with the id that the old database would assign next. Return the name of its sequence, if it has one."""
    name = None
    with old.cursor() as reader, connection.cursor() as writer:
        (sql,) = writer.execute(
            "SELECT sql FROM sqlite_master WHERE type = 'table' AND name = %s", [table.name]
        ).fetchone()
        if "AUTOINCREMENT" not in sql.upper() or not table.key or table.key[0] not in table.old_columns:
            return None
        if old.vendor == "mysql":
            reader.execute("/*!80003 SET information_schema_stats_expiry = 0 */")  # the default is one day
            reader.execute(_MYSQL_LAST_ID, [table.old_name])
        elif old.vendor == "postgresql":
            reader.execute(_POSTGRESQL_SEQUENCE, [table.old_name, table.old_columns[table.key[0]]])
            name = reader.fetchone()[0]
            if name is None:
                return None
            # After RESTART WITH or setval(..., false), last_value has not been used yet.
            reader.execute(f"SELECT last_value - (NOT is_called)::int FROM {name}")
        else:
            return None
        last = int(reader.fetchone()[0] or 0)
        if last > 0:
            writer.execute("UPDATE sqlite_sequence SET seq = max(seq, %s) WHERE name = %s", [last, table.name])
            if not writer.rowcount:
                writer.execute("INSERT INTO sqlite_sequence VALUES (%s, %s)", [table.name, last])
    return name


def _field_type(field: Any) -> str:
    """A foreign key has the type of its target."""
    return _field_type(field.target_field) if field.is_relation else str(field.get_internal_type())


def _read(old: Any, table: Table, columns: list[str]) -> Generator[dict[str, Any], None, None]:
    names = ", ".join(old.ops.quote_name(table.old_columns[each]) for each in columns)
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
    if isinstance(value, int) and not -(2**63) <= value < 2**63:
        raise ValueError(f"{value} needs more than 64 bits")
    if not isinstance(value, int | float | str | bytes | memoryview | None) or (
        isinstance(value, float) and math.isnan(value)
    ):
        raise ValueError(f"cannot store {value!r}")
    return value


def _is_stored(old: object, sent: object, new: object) -> bool:
    """SQLite converts between text and numbers, depending on the column's type."""
    if isinstance(old, Decimal) and isinstance(new, int | float):
        return old == Decimal(str(new))
    return new == sent or str(new) == str(sent)
