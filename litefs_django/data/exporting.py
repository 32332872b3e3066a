"""Copies databases into plain files while the site runs, for litefs_export."""

import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from litefs_django import node
from litefs_django.cluster.peers.peers import peers_from_settings
from litefs_django.conf import site_conf
from litefs_django.conf.directories import visited_paths
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.data import copying
from litefs_django.data.copying import CopyError, Snapshot, begin_snapshot
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import LtxFiles, apply_transactions
from litefs_django.litefs.wal import leave_wal_mode
from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.formatting import format_size
from litefs_django.system.paths import exists
from litefs_django.system.waiting import wait_for

_CHUNK = 1 << 20  # bytes
_CATCH_UP_TIMEOUT = 35.0  # seconds; after 30, a read that blocks replication is canceled
_WRITE_VERSION = 18  # offset in SQLite's header: 1 with a rollback journal, 2 in WAL mode


class Exported(NamedTuple):
    """The state of copies that were made together."""

    moment: float | None  # they have each write that was saved before this Unix time; None if that is unknown
    positions: Mapping[str, Position]  # by file name


def resolve_target(database: DatabaseWrapper, file: Path) -> Path:
    """Return FILE without symbolic links. Raise CopyError if no copy can be written there."""
    path = file.absolute()
    for link in visited_paths(path):
        # Anyone can create a link in /tmp.
        if link.is_symlink() and link.lstat().st_uid not in (0, os.geteuid()):
            raise CopyError(f"{link} is a symbolic link of another user: choose another path.")
    # Follow only a link that exists now. If another user creates one later, the copy replaces it.
    target = path.resolve() if path.is_symlink() else path.parent.resolve() / path.name
    settings = database.get_litefs_settings()
    for key, path in (("MOUNT_PATH", settings.mount_path), ("DATA_PATH", settings.data_path)):
        if target.is_relative_to(path.resolve()):
            raise CopyError(f'{file} is in LITEFS["{key}"], which only LiteFS may write to: choose another directory.')
    if not target.parent.is_dir():
        raise CopyError(f"Directory {target.parent} does not exist.")
    if exists(target) and not target.is_file():
        raise CopyError(f"{file} exists and is not a file: choose another name.")
    _refuse_side_file(target)
    return target


def export(database: DatabaseWrapper, target: Path, progress: InterruptibleProgress, *, is_checked: bool) -> str:
    """Write a checked copy to `target` and return its description."""
    database_file = database.database_file
    name = copying.describe(database)
    if database_file.mount.device() is not None and not database_file.mount.has_file(database_file.path.name):
        position = database_file.mount.position(database_file.path.name)
        if position and position.is_deletion:
            raise CopyError(f"The {name} was deleted. litefs_restore can restore it from a backup.")
        raise CopyError(f"Node {database_file.settings.cluster.this_name!r} does not have {name} yet.")
    copying.connect(database)
    with AtomicFile(target) as part:
        lag = database_file.mount.lag()
        position = copy_live(database, part.path, progress)
        if position is None:
            copying.read_into_cache(database, progress)  # the copy blocks replication, so it has to be short
            with _open_snapshots([database]) as snapshots:
                position = snapshots[database].position
                copying.copy(snapshots[database].connection, part.path, progress, "Copying")
        checked = "not checked"
        if is_checked:
            progress.step("Checking")
            with copying.open_like_site(database, part.path) as (cursor, schema):
                checked = copying.check_integrity(cursor, f"The {name}", schema)
        progress.step("Writing")
        size = format_size(part.path.stat().st_size)
        _refuse_side_file(target)  # again, because a program may have opened the old file during the copy
        part.put(target)
    this_name = database_file.settings.cluster.this_name
    return f"{name} at {position}, from {this_name!r}, {_describe_role(lag)}; {size}, {checked}."


def export_together(
    targets: Mapping[DatabaseWrapper, Path], progress: InterruptibleProgress, *, is_checked: bool
) -> Exported:
    """Write copies of one moment."""
    with ExitStack() as stack:
        parts = {database: stack.enter_context(AtomicFile(target)) for database, target in targets.items()}
        paths = {database: part.path for database, part in parts.items()}
        exported = _copy_replicas(paths, progress) or _copy_snapshots(paths, progress)
        for database, part in parts.items():
            if is_checked:
                with copying.open_like_site(database, part.path) as (cursor, schema):
                    copying.check_integrity(cursor, f"The database {database.alias!r}", schema)
            part.put(part.target)
    return exported


def _refuse_side_file(target: Path) -> None:
    if found := copying.find_side_file(target):
        raise CopyError(f"{found} exists, and SQLite would apply it to the copy: choose another name.")


def _describe_role(lag: float | None) -> str:
    if lag is None:
        return "a replica that has never heard from a primary"
    return f"a replica that last heard from its primary {lag:.1f} s before" if lag else "the primary"


def _copy_replicas(paths: Mapping[DatabaseWrapper, Path], progress: InterruptibleProgress) -> Exported | None:
    """Like `copy_live`, but bring all copies to the primary's present positions, however far this replica lags."""
    primary = node.primary()
    if primary is None or node.is_primary():
        return None
    begins = {}
    for database, path in paths.items():
        begin = _copy_pages(database, path, progress)
        if begin is None:
            return None
        begins[database] = begin
    moment = time.time()
    on_primary = peers_from_settings(site_conf.read()).client(primary.name).positions()
    ends = {}
    for database, path in paths.items():
        name = database.database_file.path.name
        if name not in on_primary or not wait_for(partial(_has_reached, database, on_primary[name]), _CATCH_UP_TIMEOUT):
            raise CopyError(f"This node has not caught up with the primary within {_CATCH_UP_TIMEOUT:g} s.")
        ends[name] = on_primary[name]
        _apply_since(database, path, begins[database], ends[name])
    return Exported(moment, ends)


def _has_reached(database: DatabaseWrapper, wanted: Position) -> bool:
    file = database.database_file
    position = file.mount.position(file.path.name)
    return position is not None and position.txid >= wanted.txid


def _copy_snapshots(paths: Mapping[DatabaseWrapper, Path], progress: InterruptibleProgress) -> Exported:
    moment = time.time() if node.is_primary() else None
    with _open_snapshots(paths) as snapshots:
        for database, path in paths.items():
            os.truncate(path, 0)  # `_copy_replicas` may have begun
            copying.copy(snapshots[database].connection, path, progress, "Copying")
    return Exported(moment, {database.database_file.path.name: snapshots[database].position for database in paths})


@contextmanager
def _open_snapshots(databases: Collection[DatabaseWrapper]) -> Iterator[dict[DatabaseWrapper, Snapshot]]:
    """Yield snapshots of one moment. Other writers are blocked while they begin, so that their positions are right."""
    # A view that saves a shared file in atomic() has the lock of its own database, and waits for that of the shared
    # directories. So their database comes last: the opposite order could deadlock.
    lock_order = sorted(databases, key=lambda database: database.database_file.path.name == DIRECTORIES_DATABASE.name)
    with ExitStack() as stack:
        readers = {database: stack.enter_context(copying.open_reader(database)) for database in databases}
        with ExitStack() as locks:
            for database in lock_order:
                copying.connect(database)
                cursor = locks.enter_context(database.cursor())
                cursor.execute("BEGIN IMMEDIATE")
                locks.callback(cursor.execute, "ROLLBACK")
            snapshots = {database: begin_snapshot(reader) for database, reader in readers.items()}
        yield snapshots


def copy_live(database: DatabaseWrapper, path: Path, progress: InterruptibleProgress) -> Position | None:
    """Copy a replica's database into the empty file `path` without blocking replication. Return the copy's position.

    Without a read transaction, the copy contains pages from before and after each transaction that LiteFS applies in
    the meantime. Writing the pages of these transactions into the copy makes it equal to the database after the last.

    Return None if transactions may be only in the WAL, as on a primary that is in use, or if this user has no access to
    DATA_PATH. Raise CopyError if LiteFS has deleted transactions that the copy needs.
    """
    begin = _copy_pages(database, path, progress)
    if begin is None:
        return None
    # LiteFS may be writing another transaction. `begin_snapshot` waits until it is complete.
    with copying.open_reader(database) as reader:
        end = begin_snapshot(reader).position
    _apply_since(database, path, begin, end)
    return end


def _copy_pages(database: DatabaseWrapper, path: Path, progress: InterruptibleProgress) -> Position | None:
    """Copy LiteFS's file of the database. Return the position before that, or None if the file may lack commits."""
    file = database.database_file
    directory = file.settings.data_path / "dbs" / file.path.name
    begin = file.mount.position(file.path.name)
    if begin is None or not _is_wal_empty(directory):
        return None
    with (directory / "database").open("rb", buffering=0) as source, path.open("r+b") as target:
        if os.pread(source.fileno(), 1, _WRITE_VERSION) == b"\1" and file.mount.is_primary(file.path.name):
            return None  # with a rollback journal, the file can contain pages that are never committed
        # Pages that LiteFS appends later are in its transaction files.
        total = os.fstat(source.fileno()).st_size
        for done in range(0, total, _CHUNK):
            target.write(source.read(_CHUNK))
            progress.step("Copying", done, total)
    return begin


def _apply_since(database: DatabaseWrapper, path: Path, begin: Position, end: Position) -> None:
    """Write the transactions between these positions into the copy. Raise CopyError if some are missing."""
    file = database.database_file
    directory = file.settings.data_path / "dbs" / file.path.name
    if apply_transactions(LtxFiles(directory / "ltx"), path, begin, end) != end:
        raise CopyError(
            "LiteFS has deleted transactions that the copy needs: the copy took longer than "
            f'LITEFS["RETENTION"] ({file.settings.retention:g} seconds), or the primary sent a new snapshot. Run the '
            "command again."
        )
    leave_wal_mode(path)


def _is_wal_empty(directory: Path) -> bool:
    """Return True if LiteFS's directory of a database shows that no transaction is only in the WAL."""
    try:
        return not (directory / "wal").stat().st_size
    except FileNotFoundError:
        return exists(directory)  # a site's own LiteFS may have another data directory
    except PermissionError:
        return False
