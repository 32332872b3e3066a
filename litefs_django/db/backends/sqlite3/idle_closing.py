"""Closes a stale connection from another thread, at a moment when its own thread does not use it."""

import sqlite3
from typing import Any
from weakref import ref

from litefs_django.db.backends.sqlite3.guards import ConnectionGuards
from litefs_django.db.backends.sqlite3.role_tracking import Change
from litefs_django.system.interrupts import run_if_free


class IdleCloser:
    """Tracks the uses of a connection that its locks do not show, and keeps its settings for the next connection."""

    # True until Django sets the autocommit mode: after opening, and at the end of atomic().
    is_reserved = True

    # True if some code uses the connection without its locks.
    is_disabled = False

    # The connection's setting before it was closed.
    isolation_level: Any = None

    def __init__(self, connection: ConnectionGuards) -> None:
        self._connection = connection
        self._blobs: list[ref[sqlite3.Blob]] = []

    def add_blob(self, blob: sqlite3.Blob) -> None:
        self._blobs = [*filter(_is_open, self._blobs), ref(blob)]

    def close_if_idle(self) -> None:
        """Close the connection, unless any thread holds one of its locks or uses it in another way. Never wait."""
        connection = self._connection
        run_if_free(connection.operation_lock, lambda: run_if_free(connection.reads.statement_lock, self._close))

    def _close(self) -> None:
        connection = self._connection
        if connection.is_closed or self._is_in_use():
            return
        is_deleted = connection.role.changes.file.is_deleted()
        # Open cursors may have rows to fetch. But a connection to a deleted database would stop the whole replica.
        if connection.reads.cursors and not is_deleted:
            return
        connection.checked_foreign_keys = connection.checks_foreign_keys()
        self.isolation_level = connection.isolation_level
        connection.role.mark_unusable(Change.DELETION if is_deleted else Change.ROLE_OR_SNAPSHOT)
        connection.was_closed_as_stale = True
        connection.close_with_cursors()

    def _is_in_use(self) -> bool:
        if self.is_disabled or self.is_reserved or not self._connection.setup.is_complete:
            return True
        return self._connection.in_transaction or any(map(_is_open, self._blobs))


def _is_open(reference: ref[sqlite3.Blob]) -> bool:
    blob = reference()
    if blob is None:
        return False
    # A blob has no attribute for this, but its methods fail once it is closed.
    try:
        blob.tell()
    except sqlite3.ProgrammingError:
        return False
    return True
