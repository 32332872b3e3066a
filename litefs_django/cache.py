"""Django's database cache, with counters that are correct on several nodes."""

from __future__ import annotations

import base64
import pickle
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends import db
from django.db import connections, router, transaction

from litefs_django.exceptions import NotPrimaryError

_MISSING = object()


class DatabaseCache(db.DatabaseCache):
    """Unlike in Django's, incr() is atomic and keeps the expiry, and only MAX_ENTRIES removes entries early."""

    _table: str

    def __init__(self, table: str, params: dict[str, Any]) -> None:
        super().__init__(table, params)
        self._has_limit = "max_entries" in params or "MAX_ENTRIES" in params.get("OPTIONS", {})

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        alias, stored_key = router.db_for_write(self.cache_model_class), self.make_and_validate_key(key, version)
        table = connections[alias].ops.quote_name(self._table)
        try:
            with transaction.atomic(alias), connections[alias].cursor() as cursor:
                # A write comes first: it takes the lock, and sends the request of a replica to the primary.
                cursor.execute(f"UPDATE {table} SET expires = expires WHERE cache_key = %s", [stored_key])
                if (value := self.get(key, _MISSING, version)) is not _MISSING:
                    value += delta
                    pickled = base64.b64encode(pickle.dumps(value, self.pickle_protocol)).decode("latin1")
                    cursor.execute(f"UPDATE {table} SET value = %s WHERE cache_key = %s", [pickled, stored_key])
        except NotPrimaryError as error:
            raise ValueError(f"Key {key!r} cannot be counted: {error}") from error
        if value is _MISSING:
            raise ValueError(f"Key {key!r} not found")
        return value  # type: ignore[no-any-return]

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    def _cull(self, alias: str, cursor: Any, now: Any, num: int) -> None:
        """Without a limit, remove only expired entries. Otherwise, 300 other visitors would reset a counter."""
        super()._cull(alias, cursor, now, num if self._has_limit else 0)  # type: ignore[misc]
