"""Copying a replica's database without blocking replication.

A read transaction would block replication during the whole copy. Without one, the copy contains pages from before and
after each transaction that LiteFS applies in the meantime. LiteFS's transaction files contain these transactions'
pages, so writing them into the copy makes it equal to the database after the last transaction.
"""

from __future__ import annotations

import os
from pathlib import Path

from litefs_django._litefs.ltx import LtxFiles, checksum, checksum_before, read_sizes, stream_pages, txids
from litefs_django._litefs.positions import Position
from litefs_django._litefs.sqlite_file import leave_wal_mode
from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.management.copying import CopyError, begin_snapshot, open_reader
from litefs_django.management.progress import InterruptibleProgress

_CHUNK = 1 << 20  # bytes


def copy_live(database: DatabaseWrapper, path: Path, progress: InterruptibleProgress) -> Position | None:
    """Copy a database into the empty file `path` and return the copy's position.

    Return None if transactions may be only in the WAL, as on a primary that is in use, or if this user has no access to
    DATA_PATH. Raise CopyError if LiteFS has deleted transactions that the copy needs.
    """
    file = database.database_file
    directory = file.settings.data_path / "dbs" / file.path.name
    begin = file.mount.position(file.path.name)
    if begin is None or not _is_complete(directory):
        return None
    with (directory / "database").open("rb", buffering=0) as source, path.open("r+b") as target:
        # Pages that LiteFS appends later are in its transaction files.
        total = os.fstat(source.fileno()).st_size
        for done in range(0, total, _CHUNK):
            target.write(source.read(_CHUNK))
            progress.step("Copying", done, total)
    # LiteFS may be writing another transaction. `begin_snapshot` waits until it is complete.
    with open_reader(database) as reader:
        end = begin_snapshot(reader).position
    if _apply(LtxFiles(directory / "ltx"), path, begin, end) != end:
        raise CopyError(
            "LiteFS has deleted transactions that the copy needs: the copy took longer than "
            f'LITEFS["RETENTION"] ({file.settings.retention:g} seconds), or the primary sent a new snapshot. Run the '
            "command again."
        )
    leave_wal_mode(path)
    return end


def _is_complete(directory: Path) -> bool:
    try:
        return not (directory / "wal").stat().st_size
    except FileNotFoundError:
        return True
    except PermissionError:
        return False


def _apply(files: LtxFiles, path: Path, begin: Position, end: Position) -> Position:
    """Write the transactions from `begin` to `end` into the copy. Return the position that it has then."""
    reached = begin
    with path.open("r+b") as target:
        for file in reversed(list(files.above(begin.txid))):
            first, last = txids(file.name)
            if last > end.txid or Position(first - 1, checksum_before(file)) != reached:
                break
            page_size, size = read_sizes(file)
            for number, page in stream_pages(file):
                target.seek((number - 1) * page_size)
                target.write(page)
            target.truncate(size * page_size)
            reached = Position(last, checksum(file))
    return reached
