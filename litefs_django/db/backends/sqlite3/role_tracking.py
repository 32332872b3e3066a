"""Decides if a connection is stale: LiteFS has stopped, changed its role, or replaced or deleted the database."""

import sqlite3
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from litefs_django.cluster.standby.received_file import ReceivedFile
from litefs_django.db.backends.sqlite3.changes import ChangeDetector
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable, StaleConnection
from litefs_django.ipc.node_file import boottime_ns, is_litefs_up

# The generation of an unusable connection. No supervisor ever writes it, so the one comparison with the node file that
# precedes each read (cursor.py) also finds such a connection.
_UNUSABLE = -1

# Nanoseconds after a check of the role in which BEGIN does not repeat it. The check is a twentieth of a short
# transaction, and all other writers wait for it. COMMIT finds a lost role anyway.
_CONFIRMED_NS = 100_000_000
# The time of this process's last check that found the primary role, by database.
_confirmed_at: dict[Path, int] = {}


class Change(StrEnum):
    """The reason why a connection is unusable. Each value completes "LiteFS has ..."."""

    STOP = "stopped"
    ROLE = "changed its role"
    SNAPSHOT = "replaced the database"
    ROLE_OR_SNAPSHOT = "changed its role or the database"
    DELETION = "deleted the database"
    UNSEEN_TRANSACTION = "changed the database"


@dataclass(eq=False)
class RoleTracker:
    """The mount, the role and the database that a connection was opened with.

    After a change of the role, an open transaction can still read. After any other change the connection is unusable,
    even if the new mount or database looks the same. Both make it *stale*. The checks differ in their evidence:

    - `raise_if_stale` uses the node file and what the other checks have recorded. It is the cheapest.
    - `check` and `require_primary` also ask LiteFS for the role.
    - `raise_if_replaced` looks at the database's files, after a read has begun.
    - `is_stale` is for the watcher's thread, which must not use the connection.
    """

    connection: sqlite3.Connection
    database_file: DatabaseFile
    is_writable: bool  # True if this node was the primary
    device: int  # the mount's st_dev
    generation: int | None  # the supervisor's number for the mount; None without a supervisor
    role_changes: int  # from the node file, before the role was read
    has_changed: bool = False  # True once a check has found another role, or a replaced database
    _cause = Change.STOP  # the reason why the connection is unusable, unless `mark_unusable` gives another one

    def __post_init__(self) -> None:
        self.node_file = self.database_file.node_file
        self.writes_file = self.database_file.writes_file(self.generation)
        # The number of the last grant whose history the databases share.
        self._history = self.node_file.history()
        self.changes = ChangeDetector(self.connection, self.database_file)
        # The count is odd on the primary. If it disagrees, the supervisor has not counted the last change yet.
        is_counted_as_primary = self.role_changes % 2 == 1
        if is_counted_as_primary != self.is_writable:
            self.role_changes += 1

    @property
    def received_file(self) -> ReceivedFile:
        return self.database_file.received_file(self.generation)

    def refresh(self) -> Role:
        """Return this node's current role, and record whether it has changed."""
        role = self.database_file.role(self.device)
        if role is Role.GONE:
            self.generation = _UNUSABLE
        elif self.is_writable != (role is Role.PRIMARY):
            self.has_changed = True
        _confirmed_at[self.database_file.path] = boottime_ns() if role is Role.PRIMARY else 0
        return role

    def was_just_primary(self) -> bool:
        """Return True if this process has just found the primary role, and the mount and the lease are still valid."""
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

    def mark_unusable(self, cause: Change) -> None:
        self._cause = cause
        self.generation = _UNUSABLE

    def is_unusable(self) -> bool:
        """True if LiteFS has stopped, or no longer has this connection's database. Django must open a new one then."""
        if self.generation == _UNUSABLE:
            return True
        current = self.node_file.generation()
        if current is None:
            # Without a supervisor, only the mount itself can tell.
            return self.refresh() is Role.GONE
        if self.generation is None and is_litefs_up(current):
            # The supervisor appeared after this connection was opened. Adopt its number if the mount is the same.
            role = self.refresh()
            if role is not Role.GONE:
                self.generation = current
        return current != self.generation

    def is_stale(self) -> bool:
        """True if the running LiteFS has made the connection stale. Uses no SQLite, so any thread can call this."""
        if self.changes.file.is_deleted():
            return True
        if self.generation not in (_UNUSABLE, self.node_file.generation()):
            # The connection belongs to an earlier mount.
            return False
        # Without a supervisor, nothing counts the changes of the role.
        if self.is_writable and self.generation is None:
            self.refresh()
        if self.has_changed or self.node_file.role_changes() > self.role_changes:
            return True
        try:
            return not self.is_writable and self.changes.has_jumped()
        except OSError, ValueError:  # LiteFS has stopped, or the connection's thread has closed the descriptors
            return False

    def raise_if_stale(self) -> None:
        """Raise StaleConnection if the connection is unusable, or this node's role has changed.

        Inside a transaction raise LiteFSUnavailable if it is unusable, and ignore the role: reads go on, and the next
        write checks it.
        """
        role_changes = self.node_file.role_changes() - self.role_changes
        if role_changes > 0:
            self.has_changed = True
        if role_changes > 1 and self.is_writable:
            # This node has been a replica in between, and may have received another primary's transactions.
            self.mark_unusable(Change.ROLE)
        if self.is_unusable():
            if self.connection.in_transaction:
                raise self.as_unavailable(f"{self._cause} during this transaction")
            raise StaleConnection(f"LiteFS has {self._cause}.")
        if self.has_changed and not self.connection.in_transaction:
            raise StaleConnection("This node's role has changed.")

    def raise_if_replaced(self) -> None:
        """Raise as `raise_if_stale` if what SQLite remembers may belong to another database.

        Call this after a read has begun, because LiteFS may replace the database while SQLite waits for its lock.
        """
        try:
            if self.changes.file.is_deleted():
                self.mark_unusable(Change.DELETION)
            elif not self.is_writable:
                if self.changes.detect_replacement():
                    self.mark_unusable(Change.SNAPSHOT)
            else:
                has_new_log = self.changes.detect_new_log()
                if has_new_log and self._has_left_role():
                    self.mark_unusable(Change.ROLE)
        except OSError:
            self.mark_unusable(Change.STOP)
        if self.generation == _UNUSABLE:
            # This makes `is_stale` true, so that the watcher closes the connection.
            self.has_changed = True
            self.raise_if_stale()

    def _has_left_role(self) -> bool:
        """True if this node is a replica, or has been one. The count alone is late if the supervisor's log blocks."""
        if self.refresh() is not Role.PRIMARY:
            return True
        if self.generation is None and self.has_changed:
            # Without a supervisor, only an earlier `refresh` has seen the change.
            return True
        return self.node_file.role_changes() > self.role_changes or self.node_file.history() != self._history

    def check(self) -> None:
        """Raise StaleConnection if LiteFS has stopped or this node's role has changed. Costs one stat."""
        if not self.is_unusable():
            self.refresh()
        self.raise_if_stale()

    def raise_if_unavailable(self, error: sqlite3.Error) -> None:
        """Raise LiteFSUnavailable if `error`, from anything but a COMMIT, came because LiteFS has stopped."""
        if isinstance(error, (StaleConnection, LiteFSUnavailable)):
            return
        role = self.refresh()
        if role is Role.GONE:
            raise self.as_unavailable(f"has stopped (SQLite: {error})") from error

    def as_unavailable(self, what: str) -> LiteFSUnavailable:
        node = self.database_file.settings.cluster.this_name
        return LiteFSUnavailable(f"LiteFS on node {node!r} {what}. Nothing was written.")
