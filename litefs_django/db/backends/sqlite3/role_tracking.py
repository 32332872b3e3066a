"""Detects that a connection's LiteFS has stopped, or that the role of this node has changed."""

from __future__ import annotations

import sqlite3
from dataclasses import dataclass
from pathlib import Path

from litefs_django._litefs.synchronous.received_file import ReceivedFile
from litefs_django._litefs.system.node_file import boottime_ns, is_litefs_up
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable, StaleConnection

# A generation that no supervisor ever writes.
_STOPPED = -1

# Nanoseconds after a check of the role in which BEGIN does not repeat it. The check is a twentieth of a short
# transaction, and all other writers wait for it. COMMIT finds a lost role anyway.
_CONFIRMED_NS = 100_000_000
# The time of this process's last check that found the primary role, by database.
_confirmed_at: dict[Path, int] = {}


@dataclass(eq=False)
class RoleTracker:
    """The mount and the role that a connection was opened with.

    A connection whose mount has gone stays unusable, even if a new mount looks the same.
    """

    connection: sqlite3.Connection
    database_file: DatabaseFile
    is_writable: bool  # True if this node was the primary
    device: int  # the mount's st_dev
    generation: int | None  # the supervisor's number for the mount; None without a supervisor
    has_changed: bool = False

    def __post_init__(self) -> None:
        self.node_file = self.database_file.node_file
        self.writes_file = self.database_file.writes_file(self.generation)

    @property
    def received_file(self) -> ReceivedFile:
        return self.database_file.received_file(self.generation)

    def refresh(self) -> Role:
        """Return this node's current role, and record whether it has changed."""
        role = self.database_file.role(self.device)
        if role is Role.GONE:
            self.generation = _STOPPED
        elif self.is_writable != (role is Role.PRIMARY):
            self.has_changed = True
        _confirmed_at[self.database_file.path] = boottime_ns() if role is Role.PRIMARY else 0
        return role

    def was_just_primary(self) -> bool:
        return (
            boottime_ns() < _confirmed_at.get(self.database_file.path, 0) + _CONFIRMED_NS
            and self.generation is not None
            and self.generation == self.node_file.generation()
            and self.database_file.has_valid_lease()
        )

    def require_primary(self) -> None:
        """Raise NotPrimaryError if this node is a replica now, or as `raise_if_stale` if LiteFS has stopped."""
        role = self.refresh()
        if role is Role.REPLICA:
            raise self.database_file.as_not_primary_error()
        if role is Role.GONE:
            self.raise_if_stale()

    def litefs_has_stopped(self) -> bool:
        """True if the LiteFS that this connection was opened on has stopped. Django must open a new connection then."""
        if self.generation == _STOPPED:
            return True
        current = self.node_file.generation()
        if current is None:  # no supervisor
            return self.refresh() is Role.GONE
        if self.generation is None and is_litefs_up(current) and self.refresh() is not Role.GONE:
            # The supervisor appeared after this connection was opened, and the mount is the same.
            self.generation = current
        return current != self.generation

    def raise_if_stale(self) -> None:
        """Raise StaleConnection if LiteFS has stopped or this node's role has changed.

        Inside a transaction raise LiteFSUnavailable if LiteFS has stopped, and ignore the role: reads go on, and the
        next write checks it.
        """
        if self.litefs_has_stopped():
            if self.connection.in_transaction:
                raise self.as_unavailable("stopped during this transaction")
            raise StaleConnection("LiteFS has stopped.")
        if self.has_changed and not self.connection.in_transaction:
            raise StaleConnection("This node's role has changed.")

    def check(self) -> None:
        """Raise StaleConnection if LiteFS has stopped or this node's role has changed. Costs one stat."""
        if not self.litefs_has_stopped():
            self.refresh()
        self.raise_if_stale()

    def raise_if_unavailable(self, error: sqlite3.Error) -> None:
        """Raise LiteFSUnavailable if `error`, from anything but a COMMIT, came because LiteFS has stopped."""
        if self.refresh() is Role.GONE:
            raise self.as_unavailable(f"has stopped (SQLite: {error})") from error

    def as_unavailable(self, what: str) -> LiteFSUnavailable:
        node = self.database_file.settings.cluster.this_name
        return LiteFSUnavailable(f"LiteFS on node {node!r} {what}. Nothing was written.")
