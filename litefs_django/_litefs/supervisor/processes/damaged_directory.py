"""Damaged databases in DATA_PATH, and the directory to which they are moved. All calls block, and raise OSError."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.config.directories import free_space
from litefs_django._litefs.databases.transaction_files import LtxFiles
from litefs_django._litefs.system.atomic_file import sync, write_atomically
from litefs_django._litefs.system.paths import exists

DIRECTORY = "damaged"

_SQLITE_MAGIC = b"SQLite format 3\0"
_SQLITE_HEADER_SIZE = 100


class DamagedDirectory:
    """The last damaged copy of each database.

    The file `marker` exists from before a copy is put aside until the node has all databases again.
    """

    def __init__(self, data_path: Path) -> None:
        self._databases = data_path / "dbs"
        self.directory = data_path / DIRECTORY
        self.marker = self.directory / ".copying"

    def missing_space(self, name: str) -> int:
        """Return the bytes that are missing for a new copy. LiteFS writes it twice: as a transaction, and as a file."""
        free = free_space(self._databases)
        needed = 2 * _size(self._databases / name / "database") - _size(self.directory / name / "database")
        return 0 if free is None else max(0, needed - free)

    def put_aside(self, name: str) -> None:
        """Move a database here, in place of an earlier copy. LiteFS must not be running."""
        if not exists(self._databases / name):
            return
        self.directory.mkdir(mode=0o700, exist_ok=True)
        sync(self.directory.parent)
        with suppress(FileNotFoundError):
            shutil.rmtree(self.directory / name)
        write_atomically(self.marker, "")
        (self._databases / name).rename(self.directory / name)
        sync(self.directory)
        sync(self._databases)

    def finish(self) -> None:
        """Record that the node has all databases again."""
        sync(self._databases)
        self.marker.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            sync(self.directory)


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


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
