"""Opening a database on the mount: mode=ro on a replica, mode=rw on the primary, never as a plain file."""

import fcntl
import inspect
import os
import sqlite3
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from django.db.backends.sqlite3._functions import register as register_functions  # type: ignore[import-untyped]

from litefs_django.conf.own_litefs import RUN_PATH_HINT, is_own_litefs
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile, Role
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable, is_storage_error
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.watcher import as_deleted_error, get_watcher
from litefs_django.db.backends.sqlite3.writing.group_connection import GroupConnection
from litefs_django.db.backends.sqlite3.writing.group_queue import GroupQueue
from litefs_django.ipc.node_file import ACCESS_HINT, is_litefs_up
from litefs_django.system.errors import OTHER_SUPERVISOR, MountError
from litefs_django.system.interrupts import run_locked
from litefs_django.system.mount_table import litefs_devices

# Bytes of the first block of SQLite's WAL index, the only one mapped at opening (sqlite.org/walformat.html).
_SHM_SIZE = 32768
# Further attempts after an _UnusableIndex, and the seconds in which other threads can close their new connections, too.
_RETRIES = 3
_RETRY_PAUSE = 0.05


class _UnusableIndex(LiteFSUnavailable):
    """SQLite has opened the -shm file read-only, or the file had an old header. The next connection may work."""


def opening_parameters(database_file: DatabaseFile) -> dict[str, Any]:
    """Return the arguments of sqlite3.connect() for a guarded connection. On the primary create a missing database.

    SQLite itself may not create the file: where LiteFS is not mounted that would be a plain file.

    Raise LiteFSUnavailable if LiteFS does not run or the database has not been replicated to this node yet, and
    OperationalError if this user has no access to the mount or RUN_PATH, or if litefs_run has another version.
    """
    generation = database_file.node_file.generation()
    if generation is None and database_file.node_file.is_forbidden:
        hint = RUN_PATH_HINT if is_own_litefs(database_file.settings) else ACCESS_HINT
        raise _as_forbidden_error(database_file.settings.run_path, hint)
    if generation is None and database_file.node_file.has_other_format:
        raise sqlite3.OperationalError(OTHER_SUPERVISOR)
    if generation is not None and not is_litefs_up(generation):
        node = database_file.settings.cluster.this_name
        raise LiteFSUnavailable(f"LiteFS is down on node {node!r}; litefs_run is restarting it.")
    device = _mounted_device(database_file, generation)
    get_watcher(database_file.settings).close_deleted(database_file, device)
    role_changes = database_file.node_file.role_changes()
    try:
        status = os.stat(database_file.path)
        role = database_file.role_by(status, device)
        if role is Role.GONE:
            raise _as_not_mounted_error(database_file)
        is_primary = role is Role.PRIMARY
        is_empty = status.st_size == 0
        if is_empty and not is_primary:
            raise _as_not_replicated_error(database_file)
    except FileNotFoundError:
        _create(database_file, device)
        is_primary = is_empty = True
    except MountError as error:
        raise LiteFSUnavailable(str(error)) from error
    except OSError as error:
        raise _as_no_answer_error(database_file, error) from error
    # Wait until a thread that has just created the file has closed it.
    run_locked(_creation_lock(database_file), lambda: None)
    factory = partial(
        _connect,
        is_empty,
        database_file=database_file,
        is_writable=is_primary,
        device=device,
        generation=generation,
        role_changes=role_changes,
    )
    return {"database": database_file.uri("rw" if is_primary else "ro"), "uri": True, "factory": factory}


# By process id, because a queue's thread does not survive a fork, and by all that `find_queue` gets.
_queues: dict[tuple[object, ...], GroupQueue] = {}


def find_queue(database_file: DatabaseFile, options: dict[str, Any], pragmas: list[str]) -> GroupQueue:
    """Return the queue for all connections with this file, these arguments of sqlite3.connect() and these PRAGMAs."""
    key = (os.getpid(), database_file.alias, database_file.path, *options.items(), *pragmas)
    queue = _queues.get(key)
    if queue is None:
        connect = partial(_open_for_groups, database_file, options, *pragmas)
        # If two threads get here, setdefault() gives both the same queue.
        queue = _queues.setdefault(key, GroupQueue(database_file.alias, connect))
    return queue


def _open_for_groups(database_file: DatabaseFile, options: dict[str, Any], *pragmas: str) -> GroupConnection:
    connection = inspect.unwrap(sqlite3.connect(**options | opening_parameters(database_file)))
    try:
        connection.isolation_level = None
        register_functions(connection)
        for pragma in pragmas:
            connection.execute(pragma).close()
        # GroupConnection uses sqlite3's own cursors, so the watcher cannot tell when the connection is idle.
        connection.closer.is_disabled = True
        connection.setup.end_options()
        return GroupConnection(connection.transaction, connection.counters)
    except BaseException:
        connection.close()
        raise


def _connect(is_empty: bool, *args: Any, **kwargs: Any) -> GuardedConnection:
    """Open and prepare a connection, as the `factory` of sqlite3.connect(). Explain the errors that LiteFS causes."""
    database_file: DatabaseFile = kwargs["database_file"]
    try:
        for _ in range(_RETRIES):
            with suppress(_UnusableIndex):
                return _prepare(GuardedConnection(*args, **kwargs), is_empty=is_empty)
            time.sleep(_RETRY_PAUSE)
        return _prepare(GuardedConnection(*args, **kwargs), is_empty=is_empty)
    except (sqlite3.DatabaseError, OSError) as error:
        if database_file.role(kwargs["device"]) is Role.GONE:
            raise LiteFSUnavailable(f"LiteFS stopped while {database_file.path} was being opened.") from error
        # Opening needs disk space, because it writes the -shm file.
        if database_file.is_disk_full():
            raise database_file.as_disk_full_error() from error
        # SQLite cannot build the WAL index while LiteFS exports the database for a backup. That is no failure.
        is_exporting = getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_PROTOCOL
        if kwargs["is_writable"] and is_storage_error(error) and not is_exporting:
            database_file.writes_file(kwargs["generation"]).record_failure(kwargs["generation"])
        raise


def _prepare(connection: GuardedConnection, *, is_empty: bool) -> GuardedConnection:
    database_file = connection.database_file
    try:
        watcher = get_watcher(database_file.settings)
        watcher.add(connection)
        # The database may have been deleted since `opening_parameters` checked that.
        if watcher.has_deleted(database_file, connection.role.device):
            raise as_deleted_error(database_file.path)
        run_locked(connection.reads.statement_lock, _run_first_statements, connection, is_empty)
    except BaseException as error:
        try:
            if is_storage_error(error):
                was_outdated = connection.transaction.wal_index.discard_if_outdated()
                if was_outdated:
                    raise _UnusableIndex(f"{database_file.path}-shm was outdated. Try again.") from error
        finally:
            connection.close()
        raise
    return connection


def _run_first_statements(connection: GuardedConnection, is_empty: bool) -> None:
    database_file = connection.database_file
    wal_index = connection.transaction.wal_index
    if connection.read_lock.is_open:
        # The process has the -shm file open already, and all of its connections share it.
        _read_header(connection)
    else:
        _open_shm(connection, database_file)
        wal_index.store_size()
        if connection.is_writable:
            wal_index.try_to_repair()
    if is_empty:
        # LiteFS replicates a new database from the moment it is in WAL mode. SQLite commits after the last row.
        sql = "PRAGMA journal_mode = WAL"
        connection.run(StatementKind.WRITE, lambda: sqlite3.Cursor(connection).execute(sql).fetchall())
        _read_header(connection)
    _complete_shm(f"{database_file.path}-shm")
    connection.role.changes.start(wal_index.find_index(), is_writable=connection.is_writable)
    if connection.is_writable:
        # LiteFS syncs the WAL in each commit, so SQLite does not have to (v0.5.14, db.go: CommitWAL).
        sqlite3.Cursor(connection).execute("PRAGMA synchronous = NORMAL")
        connection.transaction.spill_guard.limit()


def _read_header(connection: GuardedConnection) -> None:
    """Make SQLite open the WAL and its index. It does not load the schema yet."""
    sqlite3.Cursor(connection).execute("PRAGMA schema_version").fetchone()


def _open_shm(connection: GuardedConnection, database_file: DatabaseFile) -> None:
    """Make SQLite open the -shm file, and check that it is on LiteFS, and writable.

    SQLite opens it by its path at the first read, and creates a plain file if LiteFS has stopped by then.
    """
    _read_header(connection)
    if database_file.role(connection.role.device) is Role.GONE:
        if database_file.mount.device() is None:
            Path(f"{database_file.path}-shm").unlink(missing_ok=True)
            # SQLite may not have created a WAL, or another process may have removed it.
            with suppress(OSError):
                _remove_plain_wal(database_file.path, connection.role.device)
        raise LiteFSUnavailable(f"LiteFS stopped while {database_file.path} was being opened.")
    # SQLite cannot create the file while LiteFS does (v0.5.14, db.go: CreateSHM). It then opens the file read-only, for
    # all connections of the process, until the last one closes.
    index = connection.transaction.wal_index.find_index()
    is_read_only = index is not None and fcntl.fcntl(index, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
    if is_read_only and os.access(f"{database_file.path}-shm", os.W_OK):
        raise _UnusableIndex(f"LiteFS changed {database_file.path}-shm while it was being opened. Try again.")


def _remove_plain_wal(path: Path, device: int) -> None:
    """Remove the empty WAL that SQLite has created where the mount was. litefs_run would refuse that directory.

    The descriptor refers to the plain directory even if LiteFS is mounted again, so the real WAL is never removed.
    """
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        status = os.stat(f"{path.name}-wal", dir_fd=directory)
        if not status.st_size and status.st_dev not in {device, *litefs_devices()}:
            os.unlink(f"{path.name}-wal", dir_fd=directory)
    finally:
        os.close(directory)


def _complete_shm(path: str) -> None:
    """Extend the -shm file to the size that SQLite has mapped.

    LiteFS drops SQLite's writes to this file while it writes to it itself: when the role changes, and for each
    replicated transaction (v0.5.14, db.go: WriteSHMAt, updateSHM). If it dropped the write that extends the file,
    access to the missing part would end the process with SIGBUS. LiteFS never cuts the file below this size.
    """
    # A database without WAL mode has no such file.
    with suppress(FileNotFoundError):
        if os.stat(path).st_size < _SHM_SIZE:
            os.truncate(path, _SHM_SIZE)


# st_dev of each mount, by path and generation. Reading the kernel's list of mounts takes longer than a query.
_devices: dict[tuple[Path, int | None], int] = {}


def _mounted_device(database_file: DatabaseFile, generation: int | None) -> int:
    """Return the st_dev of the mount. Raise OperationalError with the reason if there is none."""
    mount_path = database_file.settings.mount_path
    device = _devices.get((mount_path, generation)) or database_file.mount.device()
    if device is not None:
        if generation is not None:
            _devices[mount_path, generation] = device
        return device
    try:
        os.stat(mount_path)
    except FileNotFoundError:
        pass
    except PermissionError as error:
        raise _as_forbidden_error(mount_path, database_file.mount.access_hint) from error
    except OSError as error:
        raise _as_no_answer_error(database_file, error) from error
    raise _as_not_mounted_error(database_file)


def _as_not_mounted_error(database_file: DatabaseFile) -> LiteFSUnavailable:
    settings = database_file.settings
    return LiteFSUnavailable(
        f"LiteFS is not mounted at {settings.mount_path} on node {settings.cluster.this_name!r}: "
        f"{database_file.mount.missing_hint()}"
    )


def _as_forbidden_error(path: Path, hint: str) -> sqlite3.OperationalError:
    return sqlite3.OperationalError(f"User {os.geteuid()} has no access to {path}. {hint}")


def _as_no_answer_error(database_file: DatabaseFile, error: OSError) -> LiteFSUnavailable:
    return LiteFSUnavailable(f"LiteFS does not answer at {database_file.path}: {error.strerror}.")


def _as_not_replicated_error(database_file: DatabaseFile) -> LiteFSUnavailable:
    primary = database_file.mount.primary_name()
    where = f"The primary is {primary!r}." if primary else "No primary is known."
    return LiteFSUnavailable(
        f"Database {database_file.alias!r} ({database_file.path.name}) has not been replicated to node "
        f"{database_file.settings.cluster.this_name!r} yet. {where}"
    )


def _create(database_file: DatabaseFile, device: int) -> None:
    """Create the database's empty file. Raise LiteFSUnavailable on a replica."""
    settings = database_file.settings
    try:
        if not database_file.mount.is_primary(database_file.path.name):
            raise _as_not_replicated_error(database_file)
        directory = os.open(settings.mount_path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if os.fstat(directory).st_dev != device:
                raise LiteFSUnavailable(f"LiteFS stopped while {database_file.path} was being created.")
            run_locked(_creation_lock(database_file), _create_if_missing, database_file.path.name, directory)
        finally:
            os.close(directory)
    except MountError as error:
        raise LiteFSUnavailable(str(error)) from error
    except OSError as error:
        raise _as_no_answer_error(database_file, error) from error


def _create_if_missing(name: str, directory: int) -> None:
    """Never open an existing file: closing it would release SQLite's locks (see `DatabaseFile.find_descriptor`)."""
    with suppress(FileExistsError):
        os.close(os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666, dir_fd=directory))


# The keys are (process id, path), because a forked child may inherit a lock that is held.
_creation_locks: dict[tuple[int, Path], threading.RLock] = {}


def _creation_lock(database_file: DatabaseFile) -> threading.RLock:
    return _creation_locks.setdefault((os.getpid(), database_file.path), threading.RLock())
