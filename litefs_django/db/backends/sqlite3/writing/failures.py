"""The errors of a write. Each one says whether something may have been saved."""

import sqlite3

from litefs_django import metrics
from litefs_django.cluster.standby.received_file import MAX_DATABASES, ReceivedFile, State
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import (
    CommitLost,
    DiskFull,
    StandbyMissing,
    WriteRejected,
    basic_error_code,
    is_storage_error,
)
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from litefs_django.exceptions import CommitOutcomeUnknown

# SQLite's errors when LiteFS refuses a write, fails or has stopped.
_FROM_LITEFS = {
    sqlite3.SQLITE_BUSY,
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_FULL,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PROTOCOL,
}
# A commit can fail with these after its frames are in the WAL. LiteFS then commits them all the same.
_AFTER_FRAMES = {sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_SHMMAP}


class CommitFailed(Exception):
    """LiteFS has stopped during a commit that SQLite has not acknowledged. The argument is the reason.

    `Transaction.run` releases its locks, and raises an error with the outcome instead.
    """


def check_first_write(role: RoleTracker) -> None:
    """Raise the result of `find_obstacle`, if there is one."""
    if obstacle := find_obstacle(role.database_file, role.received_file):
        raise obstacle


def find_obstacle(database_file: DatabaseFile, received: ReceivedFile) -> DiskFull | StandbyMissing | None:
    """Return DiskFull if LiteFS may have no room: it can stop in such a commit after SQLite has acknowledged it.

    Return StandbyMissing if a commit could not be acknowledged.
    """
    if database_file.is_disk_full():
        return database_file.as_disk_full_error()
    if received.state() is State.REFUSING:
        return StandbyMissing(
            "Nothing was written: no other node can receive the write, and the primary does not save alone. Run "
            "manage.py litefs_status."
        )
    if not received.has_slot(database_file.path.name):
        return StandbyMissing(
            f"Nothing was written: the standby confirms writes to at most {MAX_DATABASES} databases, including deleted "
            f"ones, and {database_file.path.name} is not among them. Use the name of a deleted database."
        )
    return None


def translate_error(error: sqlite3.Error, role: RoleTracker, wal_index: WalIndex, *, is_commit: bool) -> Exception:
    """Return the error to raise for one of SQLite's, which depends on the state of LiteFS."""
    code = getattr(error, "sqlite_errorcode", 0)
    if basic_error_code(error) not in _FROM_LITEFS and not is_storage_error(error):
        return error
    file = role.database_file
    # Read the generation first: `refresh` overwrites it if LiteFS has stopped.
    generation = role.generation
    current = role.refresh()
    may_be_saved = is_commit and code in _AFTER_FRAMES
    if current is Role.REPLICA and not may_be_saved:
        return file.as_not_primary_error("The node has just lost the primary role.")
    if current is Role.GONE:
        if is_commit:
            role.writes_file.record_failure(generation)
            return CommitFailed(f"SQLite reported {str(error)!r}, and LiteFS has stopped")
        return role.as_unavailable(f"has stopped (SQLite: {error})")
    if file.is_disk_full():
        # After a failed write LiteFS has not committed. After another I/O error it may have.
        if is_commit and basic_error_code(error) == sqlite3.SQLITE_IOERR and code != sqlite3.SQLITE_IOERR_WRITE:
            return as_unknown_outcome(file.alias, f"SQLite reported {str(error)!r}, and the disk is full")
        return file.as_disk_full_error()
    if code == sqlite3.SQLITE_IOERR_WRITE and _has_dead_writers_commit(wal_index):
        return WriteRejected("Another program died in its commit. Nothing was written: try again.")
    if current is Role.PRIMARY and is_storage_error(error):
        role.writes_file.record_failure(generation)
    if may_be_saved:
        return as_unknown_outcome(file.alias, f"SQLite reported {str(error)!r}")
    return error


def _has_dead_writers_commit(wal_index: WalIndex) -> bool:
    try:
        return wal_index.lacks_commit()
    except OSError:
        # Without the WAL there is no evidence, so the caller gets SQLite's own error.
        return False


def as_lost(alias: str, why: str) -> CommitLost:
    return CommitLost(f"Nothing was written: the cluster has not saved the commit to database {alias!r} ({why}).")


def as_unknown_outcome(alias: str, why: str) -> CommitOutcomeUnknown:
    """Return the error, and record it for the current request, which must not run again."""
    error = CommitOutcomeUnknown(
        f"The commit to database {alias!r} may or may not have succeeded: {why}. Check before you retry.", alias
    )
    current_request.record_unknown_commit(error)
    metrics.increment(metrics.unknown_commits, alias)
    return error
