"""Django's database cache, with counters and locks that are correct on several nodes."""

import base64
import pickle
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends import db
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.db import DatabaseError, connections, router, transaction
from django.db.backends.utils import CursorWrapper
from django.utils import timezone

from litefs_django.exceptions import NotPrimaryError


class DatabaseCache(db.DatabaseCache):
    """A database cache whose reads never write, and whose changes are atomic. Only MAX_ENTRIES removes entries early.

    An entry expires at the same microsecond for all methods. Django's add() and get() disagree for up to a second.
    """

    _table: str
    _max_entries: int

    def __init__(self, table: str, params: dict[str, Any]) -> None:
        super().__init__(table, params)
        self._has_limit = "max_entries" in params or "MAX_ENTRIES" in params.get("OPTIONS", {})

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the valid entries. Leave expired ones in the table: another request may have just replaced them."""
        names = {self.make_and_validate_key(key, version): key for key in keys or ()}
        if not names:
            return {}
        placeholders = ", ".join(["%s"] * len(names))
        sql = f"SELECT cache_key, value FROM {{}} WHERE expires > %s AND cache_key IN ({placeholders})"
        with connections[router.db_for_read(self.cache_model_class)].cursor() as cursor:
            rows = self._run(cursor, sql, timezone.now(), *names).fetchall()
        return {names.get(key): pickle.loads(base64.b64decode(value)) for key, value in rows}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        sql = "SELECT 1 FROM {} WHERE expires > %s AND cache_key = %s"
        with connections[router.db_for_read(self.cache_model_class)].cursor() as cursor:
            return bool(self._run(cursor, sql, timezone.now(), self.make_and_validate_key(key, version)).fetchall())

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Add `delta` atomically, and keep the expiry."""
        name = self.make_and_validate_key(key, version)
        try:
            with connections[self._alias].cursor() as cursor, self._lock(cursor, name) as exists:
                if not exists:
                    raise ValueError(f"Key {key!r} not found")
                (stored,) = self._run(cursor, "SELECT value FROM {} WHERE cache_key = %s", name).fetchone()
                value: int = pickle.loads(base64.b64decode(stored)) + delta
                self._run(cursor, "UPDATE {} SET value = %s WHERE cache_key = %s", self._encode(value), name)
        except NotPrimaryError as error:
            raise ValueError(f"Key {key!r} cannot be counted: {error}") from error
        return value

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        with transaction.atomic(self._alias):
            return super().incr_version(key, delta, version)

    # Django 5.2 builds these two from aget() and aset().
    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    def _base_set(self, mode: str, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT) -> bool:
        """Run set(), add() or touch(). As in Django, a failed write returns False, but a missing table is an error."""
        stored = self._encode(value)
        with connections[self._alias].cursor() as cursor:
            self._run(cursor, "SELECT 1 FROM {} LIMIT 0")  # fails without the table
            try:
                with self._lock(cursor, key) as exists:
                    expires = self._expiry(timeout)  # the wait for the lock does not count
                    if mode == "touch":
                        self._run(cursor, "UPDATE {} SET expires = %s WHERE cache_key = %s", expires, key)
                        return exists
                    if exists and mode == "set":
                        sql = "UPDATE {} SET value = %s, expires = %s WHERE cache_key = %s"
                    else:  # fails if add() finds an entry
                        sql = "INSERT INTO {} (value, expires, cache_key) VALUES (%s, %s, %s)"
                    if not exists:
                        self._make_room(cursor)
                    self._run(cursor, sql, stored, expires, key)
            except DatabaseError:
                return False
        return True

    @contextmanager
    def _lock(self, cursor: CursorWrapper, key: str) -> Iterator[bool]:
        """Begin a transaction in which nobody else changes the entry. Yield True if it exists and has not expired."""
        with transaction.atomic(cursor.db.alias):
            # A write comes first: it takes the lock, and sends the request of a replica to the primary.
            found = self._run(cursor, "UPDATE {} SET value = value WHERE cache_key = %s", key).rowcount
            if found > 0:
                sql = "DELETE FROM {} WHERE expires <= %s AND cache_key = %s"
                found -= self._run(cursor, sql, timezone.now(), key).rowcount
            yield found > 0

    def _make_room(self, cursor: CursorWrapper) -> None:
        """Without a limit, remove only expired entries. Otherwise, 300 other visitors would reset a counter."""
        now = timezone.now()
        self._run(cursor, "DELETE FROM {} WHERE expires <= %s", now)
        if not self._has_limit:
            return
        count = self._count(cursor)
        if count > self._max_entries:
            self._cull(cursor.db.alias, cursor, now, count)  # type: ignore[attr-defined]

    @property
    def _alias(self) -> str:
        return router.db_for_write(self.cache_model_class)

    def _run(self, cursor: CursorWrapper, sql: str, *values: Any) -> CursorWrapper:
        """Execute a statement in which {} stands for the table."""
        ops = cursor.db.ops
        adapted = [ops.adapt_datetimefield_value(value) if isinstance(value, datetime) else value for value in values]
        cursor.execute(sql.format(ops.quote_name(self._table)), adapted)
        return cursor

    def _count(self, cursor: CursorWrapper) -> int:
        return int(self._run(cursor, "SELECT COUNT(*) FROM {}").fetchone()[0])

    def _encode(self, value: Any) -> str:
        return base64.b64encode(pickle.dumps(value, self.pickle_protocol)).decode()

    def _expiry(self, timeout: Any) -> datetime:
        timestamp = self.get_backend_timeout(timeout)
        if timestamp is None:
            return datetime.max.replace(microsecond=0)
        return datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None)
