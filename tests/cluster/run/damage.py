"""Ways to damage a node's copy of a database."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

# The page of the table `cold` in a database that begins with TABLES. No later transaction changes it.
_COLD_PAGE = 4096
TABLES = (
    "PRAGMA journal_mode = WAL",
    "CREATE TABLE cold (value)",
    "CREATE TABLE t (value)",
    "INSERT INTO cold VALUES ('unchanged')",
    "INSERT INTO t VALUES (0)",
)


def execute(database: Path, *statements: str) -> list[object]:
    """Run statements with plain SQLite. Return the first column of the last one."""
    with closing(sqlite3.connect(database, isolation_level=None, timeout=30)) as connection:
        return [row[0] for row in [connection.execute(sql).fetchall() for sql in statements][-1]]


def flip(file: Path, offset: int) -> None:
    with file.open("r+b") as opened:
        (byte,) = os.pread(opened.fileno(), 1, offset)
        os.pwrite(opened.fileno(), bytes([byte ^ 0x10]), offset)


def last_ltx(directory: Path) -> Path:
    return max((directory / "ltx").glob("*.ltx"))


# Each function takes DATA_PATH/dbs/NAME.
DAMAGE: dict[str, Callable[[Path], object]] = {
    "flipped byte": lambda directory: flip(directory / "database", _COLD_PAGE + 4090),
    "truncated file": lambda directory: os.truncate(directory / "database", _COLD_PAGE),
    "missing file": lambda directory: (directory / "database").unlink(),
    "invalid header": lambda directory: flip(directory / "database", 0),
    "page size 0": lambda directory: flip(directory / "database", 16),
    "empty transaction": lambda directory: os.truncate(last_ltx(directory), 0),
}
