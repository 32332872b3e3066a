"""Hides the backend's own table, as Django hides SQLite's."""

from __future__ import annotations

from typing import Any

from django.db.backends.sqlite3 import introspection

REQUESTS_TABLE = "litefs_requests"  # see writing/request_ids.py


class DatabaseIntrospection(introspection.DatabaseIntrospection):
    def get_table_list(self, cursor: Any) -> list[Any]:
        return [table for table in super().get_table_list(cursor) if table.name != REQUESTS_TABLE]
