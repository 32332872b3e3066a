"""Replaces a database with a SQLite file, for litefs_import (db/backends/sqlite3/DESIGN.md, "Imports")."""

import sqlite3
import stat
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from django.core.management.base import CommandError
from django.db import DatabaseError

from litefs_django.data import copying, replacing
from litefs_django.data.copying import CopyError, Snapshot, begin_snapshot
from litefs_django.data.output import Output, command_errors
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.data.wal_buffer import WalBuffer
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.db.backends.sqlite3.sql_parser import StatementKind
from litefs_django.db.backends.sqlite3.writing.large_transactions import extend
from litefs_django.db.used_ids import MAY_BE_REUSED, upload_names
from litefs_django.db.used_ids.carrying import carry_over
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.litefs.positions import Position
from litefs_django.litefs.sqlite_header import SQLITE_MAGIC
from litefs_django.system.errors import LiteFSError
from litefs_django.system.formatting import format_size
from litefs_django.system.paths import exists

# An import needs this many times the size of FILE: for the checked copy, and LiteFS's WAL, LTX file and database.
_COPIES = 4

# SQLite's file header (https://sqlite.org/fileformat.html#the_database_header).
_VERSIONS = slice(18, 20)  # for writing and for reading
_WAL_VERSION = 2


@dataclass(frozen=True, slots=True)
class Content:
    """A checked copy of FILE."""

    size: int
    rows: dict[str, int]

    def __str__(self) -> str:
        return f"{format_size(self.size)}, tables: {len(self.rows)}, rows: {sum(self.rows.values()):,}"


@dataclass(frozen=True, slots=True)
class Imported:
    """A committed and verified import."""

    content: Content
    old_size: int  # bytes; 0 if the database had no tables
    position: Position
    checked: str  # the result of the integrity check
    kept: Path | None  # the file with the old content


@dataclass(frozen=True, slots=True)
class _Done:
    """A committed import. `kept` is the file with the old content, None if there was none.

    `damage` is the error that has hidden used ids or upload names of the old content, or "".
    """

    old: Position
    new: Snapshot
    kept: Path | None
    damage: str


def import_file(
    database: DatabaseWrapper, file: Path, approve: Callable[[int, Content], None], output: Output
) -> Imported:
    """Replace a database on all nodes with `file`, and keep its old content. Raise CommandError.

    If the database has tables, `approve` first gets its size in bytes and the new content. It raises to cancel.
    """
    with ExitStack() as stack:
        with command_errors("Nothing was imported."):
            directory = replacing.make_directory(
                database, "litefs_import", "Copy FILE there and run litefs_import on it."
            )
            size = _file_size(database, file)
            old_size = copying.database_size(database)
            needed = _COPIES * max(size, old_size) + old_size + replacing.wal_size(database)
            replacing.check_room(directory, needed, "the import")
            part = stack.enter_context(replacing.temporary_file(directory, database, "import"))
            with output.progress() as progress:
                content = _copy_and_check(database, file, part.path, progress)
            if old_size:
                approve(old_size, content)
            with output.progress() as progress:
                source = _convert(database, part.path, directory, stack, progress)
                done = _replace(database, source, directory, stack, progress)
        if done.damage:
            name = copying.describe(database)
            output.warn(f"Warning: the old content of {name} is damaged ({done.damage}). {MAY_BE_REUSED}")
        kept = describe_kept(done.kept)
        with command_errors(f"{file} was imported.{kept}"), output.progress() as progress:
            checked = _verify(database, _expected_rows(content, source), done, progress)
    with command_errors(f"{file} was imported.{kept}"), output.progress() as progress:
        _checkpoint(database, progress)  # after the temporary copies are deleted: it needs their space
    database.close()  # a restore may import a thousand databases, which cannot all be open at once
    return Imported(content, old_size, done.new.position, checked, done.kept)


def describe_kept(kept: Path | None) -> str:
    """Return the sentence that names the file with the old content, after a space; "" without such a file."""
    return f" The old content is kept in {kept}." if kept else ""


def _file_size(database: DatabaseWrapper, file: Path) -> int:
    """Return FILE's size in bytes. Raise CopyError if it is not a file, or one of LiteFS's."""
    status = file.stat()
    if not stat.S_ISREG(status.st_mode):
        raise CopyError(f"{file} is not a file.")
    settings = database.get_litefs_settings()
    if file.resolve().is_relative_to(settings.data_path.resolve() / "dbs"):
        raise CopyError(f"{file} is a file of LiteFS without its WAL: copy the database with litefs_export instead.")
    return status.st_size


def _copy_and_check(database: DatabaseWrapper, file: Path, path: Path, progress: InterruptibleProgress) -> Content:
    """Make a checked copy of FILE, which is then imported. Raise CopyError if it cannot be."""
    _copy_file(file, path, progress)
    progress.step(f"Checking {file.name}")
    with closing(copying.open_plain_file(path, "mode=ro")) as connection:
        (encoding,) = connection.execute("PRAGMA encoding").fetchone()
    if encoding != "UTF-8":
        # Open connections would keep the old encoding, and each of their statements would fail.
        raise CopyError(f"{file} is in {encoding}, but must be in UTF-8: convert it with sqlite3's .dump.")
    with copying.open_like_site(database, path) as (cursor, schema):
        copying.check_integrity(cursor, str(file), schema)
        rows = copying.count_rows(cursor, schema)
    progress.step(f"Checking {file.name}")  # raises for a signal during the check
    if not rows:
        raise CopyError(f"{file} has no tables.")
    return Content(path.stat().st_size, rows)


def _copy_file(file: Path, path: Path, progress: InterruptibleProgress) -> None:
    """Copy FILE to `path` without changing it, also while another program writes to it."""
    target = file.resolve()  # SQLite keeps the WAL beside the target of a link
    with target.open("rb") as opened:
        header = opened.read(_VERSIONS.stop)
    if not header.startswith(SQLITE_MAGIC):
        raise CopyError(f"{file} is {'not a SQLite database' if header else 'empty'}.")
    # In WAL mode and not open: with immutable=1 SQLite creates no files beside it.
    is_closed = _WAL_VERSION in header[_VERSIONS] and not exists(target.with_name(f"{target.name}-wal"))
    try:
        with closing(copying.open_plain_file(target, f"mode=ro{'&immutable=1' if is_closed else ''}")) as original:
            original.execute("BEGIN")
            original.execute("SELECT count(*) FROM sqlite_master").fetchone()
            copying.copy(original, path, progress, f"Copying {file.name}")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_READONLY:
            raise CopyError(
                f"{file} contains an unfinished write, and litefs_import does not change FILE: open it once with "
                "sqlite3, which repairs it, or do so with a copy."
            ) from error
        raise CopyError(f"{file}: {error}.") from error
    except sqlite3.DatabaseError as error:
        raise CopyError(f"{file} is damaged. SQLite reports: {error}.") from error


def _convert(
    database: DatabaseWrapper, path: Path, directory: Path, stack: ExitStack, progress: InterruptibleProgress
) -> Path:
    """Return a file with the database's page size, which must not change on LiteFS, and without auto_vacuum."""
    copying.connect(database)
    with database.cursor() as cursor:
        (wanted,) = cursor.execute("PRAGMA page_size").fetchone()
    with copying.open_like_site(database, path) as (copied, schema):
        (page_size,) = copied.execute(f"PRAGMA {schema}.page_size").fetchone()
        (auto_vacuum,) = copied.execute(f"PRAGMA {schema}.auto_vacuum").fetchone()
        if page_size == wanted and not auto_vacuum:
            return path
        progress.step(f"Converting to pages of {wanted} bytes")
        part = stack.enter_context(replacing.temporary_file(directory, database, "converted"))
        copied.execute(f"PRAGMA {schema}.page_size = {wanted}")
        copied.execute(f"PRAGMA {schema}.auto_vacuum = NONE")
        advice = (
            f"Convert it with a newer sqlite3 program: PRAGMA page_size = {wanted}; PRAGMA auto_vacuum = NONE; VACUUM;"
        )
        task = f"convert the file to pages of {wanted} bytes without auto_vacuum"
        replacing.vacuum_into(copied, schema, part.path, task=task, advice=advice)
        return part.path


def _replace(
    database: DatabaseWrapper, path: Path, keep_in: Path, stack: ExitStack, progress: InterruptibleProgress
) -> _Done:
    """Keep the old content and import the new, with no write in between, under the writer lock and the commit lock."""
    buffer = WalBuffer(database.connection, path.parent, progress)  # before the readers, which it must not see
    # After an error, these two show how far `exchange` got.
    kept: Path | None = None
    is_committed = False

    def exchange(old_reader: DatabaseWrapper, new_reader: DatabaseWrapper) -> _Done:
        nonlocal kept, is_committed
        size = copying.database_size(database)
        old = begin_snapshot(old_reader)
        if size:
            kept = _keep(database, old, keep_in, progress)
        old.connection.execute("ROLLBACK")
        damage = carry_over(kept, path) if kept else ""
        _pad(path, size)
        progress.step("Importing")  # a small database is committed before `write_pages` reports a step
        replacing.write_pages(database, path, buffer, progress, label="Importing")
        is_committed = True
        try:
            # Begin this read under the locks, so that `_verify` sees the import without later writes.
            return _Done(old.position, begin_snapshot(new_reader), kept, damage)
        except (LiteFSError, DatabaseError, sqlite3.Error) as error:
            raise CommitOutcomeUnknown(f"The import was committed, but then: {error}", database.alias) from error

    try:
        with copying.open_reader(database) as old_reader:
            new_reader = stack.enter_context(copying.open_reader(database))  # stays open for `_verify`
            done: _Done = database.connection.run(StatementKind.WRITE, partial(exchange, old_reader, new_reader))
    except CommitOutcomeUnknown as error:
        raise CommandError(f"{error}{describe_kept(kept)}") from error
    except BaseException:
        if kept is not None and not is_committed:
            kept.unlink()
        raise
    return done


def _pad(path: Path, size: int) -> None:
    """Add free pages until the copy has `size` bytes: LiteFS stops replicating a database that shrinks."""
    if path.stat().st_size < size:
        with closing(copying.open_plain_file(path)) as file:
            (page_size,) = file.execute("PRAGMA page_size").fetchone()
            file.execute("PRAGMA journal_mode = OFF")
            file.execute("BEGIN")
            extend(file, size // page_size)
            file.execute("COMMIT")


def _keep(database: DatabaseWrapper, old: Snapshot, directory: Path, progress: InterruptibleProgress) -> Path:
    """Copy the old content into a file. `litefs_deploy restore` finds it by the TXID in its name."""
    target = directory / f"{database.database_file.path.name}-{old.position.txid:016x}"
    copying.read_into_cache(database, progress)
    with replacing.temporary_file(directory, database, "kept") as part:
        copying.copy(old.connection, part.path, progress, "Copying the old content")
        part.put(target)
    return target


def _expected_rows(content: Content, imported: Path) -> dict[str, int]:
    """Return the number of rows per table: those of FILE, and the markers that its copy has received."""
    with_markers = {upload_names.FILES_TABLE, upload_names.WAITING_TABLE, upload_names.SHARED_TABLE}
    rows = {table: count for table, count in content.rows.items() if table not in with_markers}
    with closing(copying.open_plain_file(imported, "mode=ro")) as file:
        for table in with_markers.intersection(copying.table_names(file.cursor(), "main")):
            (rows[table],) = file.execute(f"SELECT count(*) FROM {table}").fetchone()
    return rows


def _verify(database: DatabaseWrapper, rows: dict[str, int], done: _Done, progress: InterruptibleProgress) -> str:
    """Return the result of the integrity check. Raise CopyError unless the database has the imported content."""
    if done.new.position.txid <= done.old.txid:
        raise CopyError(f"LiteFS's position has not changed: it is {done.new.position}.")
    copying.read_into_cache(database, progress, "-wal")
    progress.step("Checking the database")
    cursor = done.new.connection.cursor()
    checked = copying.check_integrity(cursor, "The imported database")
    if copying.count_rows(cursor) != rows:
        raise CopyError("The tables do not have as many rows as in the imported file.")
    return checked


def _checkpoint(database: DatabaseWrapper, progress: InterruptibleProgress) -> None:
    """Copy the WAL into the database's file, so that the site's next write does not have to."""
    progress.step("Finishing")
    with suppress(sqlite3.Error, DatabaseError):  # the import is complete without it
        database.connection.execute("PRAGMA wal_checkpoint").close()
