"""Frees the unused space of a database, for litefs_shrink (db/backends/sqlite3/DESIGN.md, "Shrinking")."""

import os
import secrets
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from django.core.management.base import CommandError

from litefs_django.cluster.peers.peers import local_litefs_url
from litefs_django.data import copying, replacing
from litefs_django.data.copying import CopyError
from litefs_django.data.output import Output, command_errors
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.data.wal_buffer import WalBuffer
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing.large_transactions import page_count
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.ipc.readers_file import LONG_READ
from litefs_django.litefs import free_pages
from litefs_django.litefs.api import LiteFSClient
from litefs_django.system.errors import LiteFSApiError

# Disk space, in sizes of the database: the compact copy, the WalBuffer or LiteFS's LTX file, and the WAL.
_COPIES = 3
_API_TIMEOUT = 25.0  # seconds; LiteFS waits 10 for its lock, which expires after 30
_ATTEMPTS = 3
_IS_READ = "A long read on this node blocks the database. Run the command again when it has ended."


def shrink(database: DatabaseWrapper, approve: Callable[[int], None], output: Output) -> tuple[int, int]:
    """Shrink a database on all nodes. Return its bytes before and after. Raise CommandError.

    `approve` first gets the size in bytes. It raises to cancel.
    """
    with command_errors("No data was lost."):
        directory = replacing.make_directory(database, "litefs_shrink", "Run litefs_shrink there.")
        size = copying.database_size(database)
        if not size:
            raise CommandError(f"Database {database.alias!r} ({database.database_file.path.name}) has no tables.")
        replacing.check_room(directory, _COPIES * size + replacing.wal_size(database), "litefs_shrink")
        approve(size)
        with replacing.temporary_file(directory, database, "compact") as part, output.progress() as progress:
            return _rewrite(database, part.path, progress)


def _rewrite(database: DatabaseWrapper, path: Path, progress: InterruptibleProgress) -> tuple[int, int]:
    """Shrink the database by way of the temporary file `path`. Return its bytes before and after.

    No other write comes between the steps, and each leaves the data as it is.
    """
    buffer = WalBuffer(database.connection, path.parent, progress)  # before the reader, which it must not see
    (page_size,) = database.connection.execute("PRAGMA page_size").fetchone()
    position = partial(database.database_file.mount.position, database.database_file.path.name)
    if database.connection.execute("PRAGMA auto_vacuum").fetchall() != [(0,)]:
        raise CopyError("This database has auto_vacuum. Export it and import it again, which turns that off.")

    def check_unchanged(first: object) -> None:
        if position() != first:
            raise CopyError("A program such as dbshell has written meanwhile. Run the command again.")

    def steps(reader: DatabaseWrapper) -> tuple[int, int]:
        first = position()
        pages = page_count(database.connection)
        _compact(reader, path, progress)
        used = path.stat().st_size // page_size
        if used < pages:
            free_pages.append(path, page_size, pages)
            check = partial(check_unchanged, first)
            replacing.write_pages(database, path, buffer, progress, label="Writing", check=check)
            if position() == first:
                # LiteFS has ignored the commit. Stop, because any statement could copy it from the WAL into the file.
                # `connection.run` detects this, and raises an error instead of returning these sizes.
                return 0, 0
            _empty_wal(database, progress)
            _cut_off(database, page_size, used, progress)
        return pages * page_size, page_count(database.connection) * page_size

    try:
        with copying.open_reader(database) as reader:
            sizes: tuple[int, int] = database.connection.run(StatementKind.WRITE, partial(steps, reader))
    except CommitOutcomeUnknown as error:
        raise CopyError("LiteFS has failed, or this node is no longer the primary. Run the command again.") from error
    return sizes


def _compact(reader: DatabaseWrapper, path: Path, progress: InterruptibleProgress) -> None:
    """Write a checked copy without free space. It keeps all rowids."""
    copying.read_into_cache(reader, progress)
    progress.step("Compacting")
    with closing(sqlite3.Cursor(reader.connection)) as cursor:
        advice = "Use a Python with a newer SQLite."
        replacing.vacuum_into(cursor, "main", path, task="compact this database", advice=advice)
        progress.step("Checking")
        rows = copying.count_rows(cursor)
    with copying.attach(reader, path) as (cursor, schema):
        copying.check_integrity(cursor, "The database", schema)
        if copying.count_rows(cursor, schema) != rows:
            raise CopyError("The compact copy does not have as many rows as the database.")


def _empty_wal(database: DatabaseWrapper, progress: InterruptibleProgress) -> None:
    for _ in range(_ATTEMPTS):
        progress.step("Emptying the WAL")
        ((is_busy, _, _),) = sqlite3.Cursor(database.connection).execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        if not is_busy:
            return
    raise CopyError(_IS_READ)


def _cut_off(database: DatabaseWrapper, page_size: int, used: int, progress: InterruptibleProgress) -> None:
    """Remove the free pages after the first `used` ones, with a transaction that LiteFS applies through its API."""
    file = database.database_file
    lock = 1 + secrets.randbits(62)  # LiteFS accepts any id above 0
    name = file.path.name
    litefs = LiteFSClient(local_litefs_url(file.settings), _API_TIMEOUT)
    position = file.mount.position(name)
    if position is None:
        raise CopyError(f"{file.path} was removed.")
    stored = file.settings.data_path / "dbs" / name / "database"
    transaction = free_pages.cut_off(stored, page_size, used, position, partial(progress.step, "Shrinking"))
    index = f"{file.path}-shm"
    is_applying = False  # True while LiteFS may be working on the transaction
    index_size = os.stat(index).st_size
    try:
        _lock(litefs, file, lock, progress)
        database.connection.role.require_primary()
        is_applying = True
        litefs.apply_transaction(name, transaction)
        is_applying = False
    except LiteFSApiError as error:
        if error.status is not None:
            # LiteFS has answered, so it no longer works on the request.
            is_applying = False
        raise
    finally:
        # LiteFS has cut this file, too. A process that has mapped all of it would end with SIGBUS, so restore the
        # file's size while the lock still blocks the readers.
        with suppress(OSError):  # LiteFS may have ended
            os.truncate(index, index_size)
        if not is_applying:  # otherwise LiteFS may still be writing, and the lock has to expire
            with suppress(LiteFSApiError, OSError):  # the lock then expires
                litefs.unlock_database(name, lock)


def _lock(litefs: LiteFSClient, file: DatabaseFile, lock: int, progress: InterruptibleProgress) -> None:
    """Take LiteFS's lock of the database. This blocks new reads. Raise CopyError if a read does not end in time."""
    readers_file = file.readers_file(file.node_file.generation())
    for _ in range(_ATTEMPTS):
        progress.step("Waiting for readers")
        try:
            with readers_file.wanting_lock(LONG_READ):
                litefs.lock_database(file.path.name, lock)
        except LiteFSApiError as error:
            if error.status is None:
                raise
        else:
            return
    raise CopyError(_IS_READ)
