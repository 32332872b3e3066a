"""Compares a table of both databases. It reads them as the site does: through the ORM, but without managers."""

import pickle
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from typing import Any

from django.conf import settings
from django.db import DataError, Error, connection, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import GeneratedField, QuerySet

from litefs_django.data.converting.tables import BATCH, CHANGE, ChangedValueError, Table


def compare(old: BaseDatabaseWrapper, table: Table) -> int:
    """Return the number of rows. Raise ChangedValueError or ValueError if the two databases differ."""
    before = _count(old, table.old_name)
    after = _count(connection, table.name)
    if before != after:
        raise ValueError(
            f"The old database has {before} rows, and SQLite has {after}. Stop everything that writes to the old "
            "database, and remove triggers that delete rows from your migrations"
        )
    if table.model:
        found = compare_values(old, table, connection.alias)
        if found != after:
            raise ValueError(f"The ORM finds {found} of {after} rows by their primary keys. Give each row a unique one")
    return after


def compare_values(old: BaseDatabaseWrapper, table: Table, other_alias: str) -> int:
    """Look up each old row in the other database. Return the number of rows, or raise ChangedValueError."""
    rows: QuerySet[Any] = QuerySet(table.model, using=old.alias).order_by("pk")
    sides = (rows, rows.using(other_alias).order_by())
    count = 0
    rest = rows
    names = ["pk", *(field.attname for field in table.fields.values())]
    with old.execute_wrapper(partial(_use_old_names, old, table)):
        for _ in range(0, _count(old, table.old_name), BATCH):
            keys = list(rest.values_list("pk", flat=True)[:BATCH])
            if not keys:
                break
            try:
                before, after = (_values(side.filter(pk__in=keys), names) for side in sides)
                by_key = {row[0]: row for row in after}
                is_same = all(all(map(_is_same, row, by_key[row[0]], strict=True)) for row in before)
            except Exception as error:
                _raise_unless_from_value(error)
                is_same = False
            if is_same:
                count += len(before)
            else:
                count += sum(_compare_row(table, key, *sides) for key in dict.fromkeys(keys))
            rest = rows.filter(pk__gt=keys[-1])
            reset_queries()
    return count


def _compare_row(table: Table, key: object, *sides: QuerySet[Any]) -> int:
    """Read one field at a time. Return the number of rows with this key: an unmanaged model's key can repeat."""
    for column, field in table.fields.items():
        before, after = (_read_field(side, key, field.attname) for side in sides)
        for old in before:
            if isinstance(old, Exception):
                fix = "Django cannot read this value. Change it in the old database."
                raise ChangedValueError(table, key, column, old=old, fix=fix)
            if not any(_is_same(old, new) for new in after):
                raise ChangedValueError(table, key, column, old=old, new=after[0], fix=_find_fix(field, old))
    return len(before)


def _read_field(rows: QuerySet[Any], key: object, name: str) -> list[Any]:
    """Return a field of each row with this key. If that fails, or there is no row, return the exception instead."""
    try:
        return [row[0] for row in _values(rows.filter(pk=key), [name])] or [LookupError("no row has this primary key")]
    except Exception as error:
        _raise_unless_from_value(error)
        return [error]


def _raise_unless_from_value(error: Exception) -> None:
    """Raise a database's error again, unless a value has caused it. A field's own code can raise anything for one."""
    if isinstance(error, Error) and not isinstance(error, DataError):
        raise error


def _values(rows: QuerySet[Any], names: list[str]) -> list[list[Any]]:
    """Return these fields of each row, with times in UTC. In other zones, == is wrong in the hour that repeats."""

    def normalize(value: Any) -> Any:
        if isinstance(value, datetime) and settings.USE_TZ:
            return value.replace(tzinfo=value.tzinfo or connections[rows.db].timezone).astimezone(UTC)
        return bytes(value) if isinstance(value, memoryview) else value

    try:
        return [list(map(normalize, row)) for row in rows.values_list(*names)]
    except Exception:
        if rows.db != connection.alias:
            connections[rows.db].close()  # a driver that fails in the middle of a result may not run another query
        raise


def _is_same(old: Any, new: Any) -> bool:
    with suppress(Exception):  # an array has no truth value
        if old == new:
            return True
    with suppress(Exception):  # a custom field's objects need not define ==
        return pickle.dumps(old) == pickle.dumps(new)
    return False


def _find_fix(field: object, value: object) -> str:
    if isinstance(field, GeneratedField):
        return "SQLite computes another result. Change the field's expression, or make it an ordinary field."
    if isinstance(value, Decimal):
        return "SQLite keeps 15 digits. Round this column in the old database, or store it as an integer or as text."
    if isinstance(value, datetime):
        return 'Give both entries of DATABASES the same "TIME_ZONE". With PostgreSQL, remove it from both.'
    return f"{CHANGE} Nothing else may write to the old database during the move."


def _count(database: BaseDatabaseWrapper, table: str) -> int:
    with database.cursor() as cursor:
        cursor.execute(f"SELECT COUNT(*) FROM {database.ops.quote_name(table)}")
        return int(cursor.fetchone()[0])


def _use_old_names(old: BaseDatabaseWrapper, table: Table, execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
    """Execute a query with the old names. Models take theirs from the default database, which shortens none."""
    assert table.model is not None
    quote = old.ops.quote_name
    name = quote(table.model._meta.db_table)
    old_name = quote(table.old_name)
    for column, field in table.fields.items():
        sql = sql.replace(f"{name}.{quote(str(field.column))}", f"{old_name}.{quote(table.old_columns[column])}")
    return execute(sql.replace(f"FROM {name}", f"FROM {old_name}"), *rest)
