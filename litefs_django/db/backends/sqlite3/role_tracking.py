"""A sqlite3 connection that detects a stopped LiteFS and a changed role of this node."""

from __future__ import annotations

import os
import sqlite3
from typing import Any

from litefs_django._litefs.system.node_file import is_litefs_up
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable, StaleConnection
from litefs_django.db.backends.sqlite3.read_lock import shared_read_lock

# A generation that no supervisor ever writes.
_STOPPED = -1


class RoleTrackingConnection(sqlite3.Connection):
    """A connection, with the mount and the role that it was opened with.

    `device` is the mount's st_dev, `generation` the supervisor's number for it (None without a supervisor), and
    `is_writable` is True if this node was the primary. `is_customized` is True after a statement that can change the
    connection itself, such as a PRAGMA. `is_prepared` is False while OPTIONS["init_command"] or a receiver of
    connection_created runs. A connection whose mount has gone stays unusable, even if a new mount looks the same.
    """

    def __init__(
        self,
        *args: Any,
        database_file: DatabaseFile,
        is_writable: bool,
        device: int,
        generation: int | None,
        **kwargs: Any,
    ) -> None:
        self.database_file = database_file
        self.node_file = database_file.node_file
        self.is_writable = is_writable
        self.device = device
        self.generation = generation
        self.role_has_changed = False
        self.is_customized = False
        self.is_prepared = False
        self._process = os.getpid()
        self.read_lock = shared_read_lock(database_file.path, device, database_file.node_file)
        super().__init__(*args, **kwargs)

    @property
    def is_inherited(self) -> bool:
        """True if a parent process opened the connection: SQLite's locks belong to that process."""
        return self._process != os.getpid()

    def refresh_role(self) -> Role:
        """Return this node's current role, and record whether it has changed."""
        role = self.database_file.role(self.device)
        if role is Role.GONE:
            self.generation = _STOPPED
        elif self.is_writable != (role is Role.PRIMARY):
            self.role_has_changed = True
        return role

    def litefs_has_stopped(self) -> bool:
        """True if the LiteFS that this connection was opened on has stopped. Django must open a new connection then."""
        if self.generation == _STOPPED:
            return True
        current = self.node_file.generation()
        if current is None:  # no supervisor
            return self.refresh_role() is Role.GONE
        if self.generation is None and is_litefs_up(current) and self.refresh_role() is not Role.GONE:
            # The supervisor appeared after this connection was opened, and the mount is the same.
            self.generation = current
        return current != self.generation

    def raise_if_stale(self) -> None:
        """Raise StaleConnection if LiteFS has stopped or this node's role has changed.

        Inside a transaction raise LiteFSUnavailable if LiteFS has stopped, and ignore the role: reads go on, and the
        next write checks it.
        """
        if self.litefs_has_stopped():
            if self.in_transaction:
                raise self.as_unavailable("stopped during this transaction")
            raise StaleConnection("LiteFS has stopped.")
        if self.role_has_changed and not self.in_transaction:
            raise StaleConnection("This node's role has changed.")

    def check_role(self) -> None:
        """Raise StaleConnection if LiteFS has stopped or this node's role has changed. Costs one stat."""
        if not self.litefs_has_stopped():
            self.refresh_role()
        self.raise_if_stale()

    def raise_if_unavailable(self, error: sqlite3.Error) -> None:
        """Raise LiteFSUnavailable if `error`, from anything but a COMMIT, came because LiteFS has stopped."""
        if self.refresh_role() is Role.GONE:
            raise self.as_unavailable(f"has stopped (SQLite: {error})") from error

    def as_unavailable(self, what: str) -> LiteFSUnavailable:
        node = self.database_file.settings.cluster.this_name
        return LiteFSUnavailable(f"LiteFS on node {node!r} {what}. Nothing was written.")
