"""SQLite operations that must not fail when LiteFS stops."""

import sqlite3
from typing import Any

from django.db.backends.sqlite3 import operations


class DatabaseOperations(operations.DatabaseOperations):
    def last_executed_query(self, cursor: Any, sql: str, params: Any) -> Any:
        # Django runs a query to quote the parameters. LiteFS may have stopped.
        try:
            return super().last_executed_query(cursor, sql, params)
        except sqlite3.OperationalError:
            return sql
