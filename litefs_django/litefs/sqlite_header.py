"""The first bytes of each SQLite database (https://sqlite.org/fileformat.html)."""

SQLITE_MAGIC = b"SQLite format 3\0"
