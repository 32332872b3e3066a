"""Keeps the used ids and upload names while migrations drop, rename and create tables."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from django.db.backends.sqlite3 import schema

from litefs_django.db.handed_out import sequences, upload_names

_DROP = re.compile(r"\s*DROP\s+TABLE\b", re.IGNORECASE)
_RENAME = re.compile(r"\s*ALTER\s+TABLE\b.*\bRENAME\s+TO\b", re.IGNORECASE | re.DOTALL)


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """Django alters a table by making a copy, dropping the table, and renaming the copy.

    The copy would continue after its highest row, and so use the ids of undone rows again.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._ids_before_drop: dict[str, int] = {}

    @property
    def _writes_to_litefs(self) -> bool:
        return not self.collect_sql and getattr(self.connection, "is_on_litefs", False)

    def delete_model(self, model: Any, *args: Any, **kwargs: Any) -> None:
        """Keep the last id for a restore. A new model of the same name starts with 1, as with Django's backend."""
        is_altering = kwargs.get("handle_autom2m") is False
        if self._writes_to_litefs and not is_altering:
            table = model._meta.db_table
            with self.connection.cursor() as cursor:
                last = sequences.read(cursor).get(table)
                if last:
                    sequences.advance(cursor, {sequences.DROPPED + table: last})
        super().delete_model(model, *args, **kwargs)

    def execute(self, sql: Any, params: Any = ()) -> None:
        if not self._writes_to_litefs:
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
            for table in sequences.counting_tables(cursor) - before:
                sequences.advance(cursor, {table: self._ids_before_drop.get(table, 0)})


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
            upload_names.mark(cursor, names)
    return result
