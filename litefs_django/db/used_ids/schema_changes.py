"""Keeps the used ids and upload names while migrations drop, rename and create tables."""

import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Self

from django.db.backends.sqlite3 import schema

from litefs_django.db.used_ids import first_rows, sequences, upload_names

_DROP = re.compile(r"\s*DROP\s+TABLE\b", re.IGNORECASE)
_RENAME = re.compile(r"\s*ALTER\s+TABLE\b.*\bRENAME\s+TO\b", re.IGNORECASE | re.DOTALL)


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """A schema editor that never lets a table use an id again.

    Django alters a table by making a copy, dropping the table, and renaming the copy. The copy would continue after its
    highest row, and so use the ids of undone rows again.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._ids_before_drop: dict[str, int] = {}
        self._has_lowered_ids = False

    def __enter__(self) -> Self:
        super().__enter__()
        try:
            # Also on a plain file, because a deploy tries the migrations on a copy.
            if not self.collect_sql:
                with _unlogged_cursor(self.connection) as cursor:
                    self._has_lowered_ids = first_rows.lower(cursor, is_atomic=self.atomic_migration)
        except BaseException as error:
            super().__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(self, exc_type: Any, exc_value: Any, traceback: Any) -> None:
        try:
            if self._has_lowered_ids and (exc_type is None or not self.connection.in_atomic_block):
                with _unlogged_cursor(self.connection) as cursor:
                    first_rows.restore(cursor)
        except BaseException as error:
            super().__exit__(type(error), error, error.__traceback__)
            raise
        super().__exit__(exc_type, exc_value, traceback)

    @property
    def _keeps_ids(self) -> bool:
        return self._has_lowered_ids or (not self.collect_sql and getattr(self.connection, "is_on_litefs", False))

    def delete_model(self, model: Any, *args: Any, **kwargs: Any) -> None:
        """Keep the last id for a restore. A new model of the same name starts with 1, as with Django's backend."""
        is_altering = kwargs.get("handle_autom2m") is False
        if self._keeps_ids and not is_altering:
            table = model._meta.db_table
            with self.connection.cursor() as cursor:
                last = first_rows.read_used(cursor).get(table)
                if last:
                    sequences.advance(cursor, {sequences.DROPPED + table: last})
        super().delete_model(model, *args, **kwargs)

    def execute(self, sql: Any, params: Any = ()) -> None:
        if not self._keeps_ids:
            super().execute(sql, params)
            return
        text = str(sql)
        if _DROP.match(text):
            with self.connection.cursor() as cursor:
                self._ids_before_drop |= sequences.read(cursor)
        if _RENAME.match(text):
            self._rename(sql, params)
        else:
            super().execute(sql, params)
        if upload_names.FILES_TABLE in text:
            with self.connection.cursor() as cursor:
                upload_names.move_waiting_markers(cursor)

    def _rename(self, sql: Any, params: Any) -> None:
        with self.connection.cursor() as cursor:
            before = sequences.counting_tables(cursor)
            super().execute(sql, params)
            after = sequences.counting_tables(cursor)
            for table in after - before:
                sequences.advance(cursor, {table: self._ids_before_drop.get(table, 0)})
                for old in before - after:
                    first_rows.rename(cursor, old, table)


def finish_migrating(connection: Any) -> None:
    with _unlogged_cursor(connection) as cursor:
        first_rows.finish(cursor)


@contextmanager
def _unlogged_cursor(connection: Any) -> Iterator[Any]:
    """Yield a cursor without the query log: tests that count queries must find the same as with Django's backend."""
    connection.ensure_connection()
    with connection.wrap_database_errors, closing(connection.make_cursor(connection.create_cursor())) as cursor:
        yield cursor


def remember_dropped(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """An execute wrapper: a table that is dropped, and created again later, continues with its ids and names."""
    text = str(sql)
    if not _DROP.match(text):
        return execute(sql, params, many, context)
    with context["connection"].cursor() as cursor:
        last_ids = sequences.read(cursor)
        names = upload_names.read(cursor) if upload_names.FILES_TABLE in text else set()
        result = execute(sql, params, many, context)
        remaining = sequences.read(cursor)
        sequences.advance(cursor, {table: last for table, last in last_ids.items() if table not in remaining})
        if names:
            upload_names.add_markers(cursor, names)
    return result
