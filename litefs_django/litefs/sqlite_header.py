"""The first bytes of each SQLite database (https://sqlite.org/fileformat.html)."""

from __future__ import annotations

SQLITE_MAGIC = b"SQLite format 3\0"
