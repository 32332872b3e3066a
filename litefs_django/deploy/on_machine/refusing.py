"""A connection to a plain copy of a database that refuses the same statements as the backend on LiteFS.

The rehearsal uses it. So a migration with such a statement fails on the copy, before it can fail on the site's data.
"""

import os
import sqlite3
import threading
from pathlib import Path
from typing import Any

from django.conf import settings
from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.connection_state import Setup
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind, split_script
from litefs_django.db.backends.sqlite3.statement_checks import check_statement


class _Reads:
    def __init__(self) -> None:
        self.statement_lock = threading.RLock()


class RefusingConnection(sqlite3.Connection):
    """Passes each statement to the backend's `check_statement`, without LiteFS."""

    is_writable = True
    autocommit: Any = GuardedConnection.autocommit

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.setup = Setup(self)
        self.reads = _Reads()

    def check(self, sql: str, parameters: Any) -> tuple[StatementKind, str]:
        """Return the statement's kind and the SQL to run, or raise the backend's error."""
        # The backend refuses some statements that name a file on the mount. A migration may spell that path out, or
        # take it from DATABASES. In the second case, the path is among the copies now, and on the mount later.
        mount_path = Path(settings.ONLINE_LITEFS["MOUNT_PATH"])  # type: ignore[misc]
        check_statement(self, sql, parameters, mount_path)
        return check_statement(self, sql, parameters, Path(os.environ["LITEFS_OFFLINE_PATH"]))

    def cursor(self, factory: Any = None) -> Any:
        if factory not in (None, SQLiteCursorWrapper):
            raise sqlite3.NotSupportedError(f"{factory} is not supported: its writes would bypass the checks.")
        return super().cursor(_DjangoCursor if factory else _Cursor)

    def execute(self, *args: Any) -> Any:
        return self.cursor().execute(*args)

    def executemany(self, *args: Any) -> Any:
        return self.cursor().executemany(*args)

    def executescript(self, script: str) -> Any:
        return self.cursor().executescript(script)

    def blobopen(self, *args: Any, readonly: bool = False, **kwargs: Any) -> sqlite3.Blob:
        if not (readonly or self.in_transaction):
            raise sqlite3.NotSupportedError("Open a blob for writing inside transaction.atomic().")
        return super().blobopen(*args, readonly=readonly, **kwargs)


class _Cursor(sqlite3.Cursor):
    """Lets the connection check each statement that may write."""

    connection: RefusingConnection

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        if not sql.startswith("SELECT "):
            _, sql = self.connection.check(sql, parameters)
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        kind, _ = self.connection.check(sql, ())
        if kind not in (StatementKind.DML, StatementKind.WRITE):
            raise sqlite3.ProgrammingError("executemany() can only execute DML statements.")
        return super().executemany(sql, parameters)

    def executescript(self, script: str, /) -> Any:
        statements = []
        for sql in split_script(script):
            _, checked = self.connection.check(sql, ())
            statements.append(checked)
        return super().executescript("\n;".join(statements))


class _DjangoCursor(SQLiteCursorWrapper, _Cursor):
    """Converts Django's placeholders, and then checks the statement."""
