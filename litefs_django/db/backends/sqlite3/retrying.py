"""Django's cursors for a guarded connection: they run a statement again on a new connection if their own was stale."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from django.db.backends import utils
from django.db.utils import OperationalError

from litefs_django.db import loading
from litefs_django.db.backends.sqlite3.error_handling import raise_for_request, was_not_run
from litefs_django.db.backends.sqlite3.reading import catching_up
from litefs_django.exceptions import NotPrimaryError

# One change of the role can make two connections stale: the supervisor and the mount show it at different moments.
_RETRIES = 3


class RetryingCursor(utils.CursorWrapper):
    db: Any  # the DatabaseWrapper of base.py

    def _execute(self, *args: Any) -> Any:
        retries = _RETRIES
        while True:
            if not self.cursor.connection.is_writable:
                catching_up.wait_if_due(self.cursor.connection, args[0], _is_reading)
            try:
                return super()._execute(*args)  # type: ignore[misc]
            except OperationalError as error:
                can_retry = retries > 0 and self._replace_cursor(error)
                if not can_retry:
                    return self._fail(error, args[0])
            retries -= 1

    def _executemany(self, sql: str, param_list: Iterable[Any], *args: Any) -> Any:
        taken: list[Any] = []
        # Call iter() outside of the `try`: an error in it must not cause a retry.
        rows = _keeping_first_two(iter(param_list), taken)
        retries = _RETRIES
        while True:
            try:
                return super()._executemany(sql, chain(taken.copy(), rows), *args)  # type: ignore[misc]
            except OperationalError as error:
                # All rows before the last one taken are committed.
                can_retry = retries > 0 and len(taken) <= 1 and self._replace_cursor(error)
                if not can_retry:
                    return self._fail(error, sql)
            retries -= 1

    def _fail(self, error: OperationalError, sql: str) -> None:
        """Raise the statement's error, unless the statement can be skipped."""
        if isinstance(error, NotPrimaryError) and loading.is_loading():
            loading.skip_write(self.cursor, error, sql)
            return
        raise_for_request(error, self.db.alias, sql)
        self.cursor.reset_rowcount()

    def _replace_cursor(self, error: OperationalError) -> bool:
        """Return True if the statement can run again, with a cursor of a new connection."""
        if not was_not_run(error):
            return False
        if self.cursor.connection is self.db.connection:
            if self.db.in_atomic_block:
                return False
            self.db.reopen()
        self.db.ensure_connection()
        self.cursor = self.db.create_cursor()
        return True


class RetryingDebugCursor(utils.CursorDebugWrapper, RetryingCursor):
    """The same with Django's log of queries."""


def _is_reading(database_file: Any) -> bool:
    from litefs_django.db.backends.sqlite3.watcher import get_watcher  # needs Linux

    return get_watcher(database_file.settings).is_reading()


def _keeping_first_two(rows: Iterable[Any], taken: list[Any]) -> Iterator[Any]:
    """Yield the rows. A retry needs the first one again, and a second one shows that it is too late for a retry."""
    for row in rows:
        if len(taken) < 2:
            taken.append(row)
        yield row
