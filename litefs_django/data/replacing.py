"""Replaces all pages of a database in one transaction, for litefs_import and litefs_shrink."""

import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.data import copying
from litefs_django.data.copying import CopyError
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.data.wal_buffer import WalBuffer
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.database_file import Role
from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.formatting import format_size


def make_directory(database: DatabaseWrapper, command: str, on_replica: str) -> Path:
    """Return the directory for the copies, created if missing. Raise CopyError if `command` cannot run here.

    `on_replica` is the advice for a node that is not the primary.
    """
    database_file = database.database_file
    database_file.mount.check_access()
    if database_file.mount.device() is None:
        raise CopyError(
            f"LiteFS is not mounted at {database_file.settings.mount_path}: {database_file.mount.missing_hint()}"
        )
    if not database_file.mount.is_primary(database_file.path.name):
        this = database_file.settings.cluster.this_name
        primary = database_file.as_not_primary_error().primary
        where = f"The primary is {primary.name!r} ({primary.url or primary.address})." if primary else "None is known."
        raise CopyError(f"{this!r} is not the primary. {where} {on_replica}")
    data_path = database_file.settings.data_path
    if is_own_litefs(database_file.settings) and not os.access(data_path / "dbs", os.W_OK):
        raise CopyError(
            f'{command} needs to write to the files of LiteFS. Set LITEFS["DATA_PATH"] to data.dir in litefs.yml, and '
            "use the user that runs LiteFS."
        )
    directory = data_path / "replaced"
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise CopyError(
            f"{directory} cannot be created ({error.strerror}): run {command} as the user that runs litefs_run."
        ) from error
    return directory


def wal_size(database: DatabaseWrapper) -> int:
    """Return the bytes that the WalBuffer copies at its start. The file keeps the largest size that it has had."""
    try:
        return Path(f"{database.database_file.path}-wal").stat().st_size
    except FileNotFoundError:
        return 0


def temporary_file(directory: Path, database: DatabaseWrapper, purpose: str) -> AtomicFile:
    return AtomicFile(directory / f"{database.database_file.path.name}-{purpose}")


def check_room(directory: Path, needed: int, subject: str) -> None:
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise CopyError(f"The disk of {directory} has {format_size(free)} free; {subject} needs {format_size(needed)}.")


def vacuum_into(cursor: sqlite3.Cursor, schema: str, path: Path, *, task: str, advice: str) -> None:
    """Write a compact copy of a schema to `path`. `task` and `advice` are for the error if SQLite cannot do that."""
    try:
        cursor.execute(f"VACUUM {schema} INTO ?", [str(path)])
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:
            raise
        # SQLite 3.40 cannot copy a table that has both a generated column and a CHECK constraint.
        raise CopyError(f"SQLite {sqlite3.sqlite_version} cannot {task} ({error}). {advice}") from error


def write_pages(
    database: DatabaseWrapper,
    path: Path,
    buffer: WalBuffer,
    progress: InterruptibleProgress,
    *,
    label: str,
    check: Callable[[], None] = lambda: None,
) -> None:
    """Replace the database's pages by those of the file `path`, and commit. `copying.backup` explains the rest."""
    with closing(copying.open_plain_file(path, "mode=ro")) as source, closing(buffer):
        try:
            copying.backup(source, database.connection, progress, label, buffer=buffer, check=check)
        except CopyError:
            # SQLite reports any error of a lock in WAL mode as "locked", also when LiteFS has ended.
            if database.connection.role.refresh() is Role.GONE:
                raise database.connection.role.as_unavailable("has stopped") from None
            raise
