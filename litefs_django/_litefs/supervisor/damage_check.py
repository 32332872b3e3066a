"""Finds damaged databases in DATA_PATH. All functions block."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path

from litefs_django._litefs.ltx import LtxFiles
from litefs_django._litefs.page_checksums import PageChecksums, read_transaction
from litefs_django._litefs.positions import Position

# A checkpoint or a rollback can make one comparison fail, so damage has to show this many times in a row.
_CONFIRMATIONS = 3
_PAUSE = 0.2  # seconds between them
_MAX_CHANGES = 64 << 20  # bytes of transactions during one comparison; Python decompresses them slowly

_SQLITE_MAGIC = b"SQLite format 3\0"
_SQLITE_HEADER_SIZE = 100


class Verdict(Enum):
    WHOLE = auto()
    DAMAGED = auto()
    UNKNOWN = auto()


def check(directory: Path, read_position: Callable[[], Position | None]) -> Verdict:
    """Compare the files in DATA_PATH/dbs/NAME with the checksum of a running LiteFS. Raise OSError.

    `read_position` returns LiteFS's position of the database; None if that is unknown.
    """
    for attempt in range(_CONFIRMATIONS):
        time.sleep(_PAUSE if attempt else 0)
        position = read_position()
        try:
            verdict = Verdict.UNKNOWN if position is None else _compare(directory, position)
        except ValueError:
            verdict = Verdict.DAMAGED
        except FileNotFoundError:  # LiteFS has deleted a transaction during the check
            verdict = Verdict.UNKNOWN
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            verdict = Verdict.DAMAGED
        if verdict is not Verdict.DAMAGED:
            return verdict
    return Verdict.DAMAGED


def _compare(directory: Path, position: Position) -> Verdict:
    start = read_transaction(directory, position.txid)
    if start is None or (start.txid, start.checksum) != (position.txid, int(position.checksum, 16)):
        # LiteFS keeps the last file. Only a snapshot from the primary replaces it, and then is the only one.
        files = LtxFiles(directory / "ltx")
        is_replaced = files.beginning(1) is not None and files.beginning(1) == files.ending(files.last)
        return Verdict.UNKNOWN if is_replaced or files.last > position.txid else Verdict.DAMAGED
    if _has_journal(directory):
        return Verdict.UNKNOWN
    pages = PageChecksums(directory, start)
    changes = pages.read()
    if _has_journal(directory) or sum(file.stat().st_size for file in changes) > _MAX_CHANGES:
        return Verdict.UNKNOWN
    for file in changes:
        pages.apply(file)
    if pages.matches:
        return Verdict.WHOLE
    return Verdict.DAMAGED if read_transaction(directory, position.txid) == start else Verdict.UNKNOWN


def _has_journal(directory: Path) -> bool:
    """Return True if the database file may contain pages that are not committed. That never happens in WAL mode."""
    try:
        with (directory / "journal").open("rb") as file:
            return any(file.read(8))
    except FileNotFoundError:
        return False


def find_invalid_header(databases: Path) -> str | None:
    """Return the name of a database with transactions that LiteFS would delete at its start (db.go, clean)."""
    for file in sorted(databases.glob("*/database")):
        try:
            with file.open("rb") as opened:
                header = opened.read(_SQLITE_HEADER_SIZE)
        except OSError:
            continue  # LiteFS reports it
        is_valid = len(header) == _SQLITE_HEADER_SIZE and header.startswith(_SQLITE_MAGIC)
        if header and not is_valid and LtxFiles(file.with_name("ltx")).last:
            return file.parent.name
    return None
