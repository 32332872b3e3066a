"""Reads a shared directory from the database.

A path begins with the identity of a directory, which is "" for the root:

    ""                                  the root
    "/avatars/a.png"                    a *full* path
    "9f2c41d07be3a6580c1d77e4"          a directory, wherever it is now
    "9f2c41d07be3a6580c1d77e4/a.png"    a name in that directory
"""

import errno
import json
import os
import secrets
import stat
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from django.db import OperationalError

from litefs_django.db import direct_read
from litefs_django.db.used_ids import upload_names
from litefs_django.directories.database import CHUNK_SIZE

_BY_IDENTITY = "FROM litefs_entries WHERE directory = %s AND identity = %s AND content IS NULL"
_FULL_PATH = f"SELECT parent || '/' || name {_BY_IDENTITY}"


class TreeEntry(NamedTuple):
    """A file, a directory or a symbolic link, whose content is its target. The times are nanoseconds of Unix time.

    A file that is not stored yet has no `content`, and no `identity`.
    """

    mode: int
    size: int
    modified: int
    changed: int
    content: str | None
    identity: str = ""

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    @property
    def is_link(self) -> bool:
        return stat.S_ISLNK(self.mode)

    def with_attributes(self, permissions: int | None, modified: int | None) -> TreeEntry:
        """Return the entry after chmod() or utime(). None keeps a value."""
        return self._replace(
            mode=self.mode if permissions is None else stat.S_IFMT(self.mode) | permissions,
            modified=self.modified if modified is None else modified,
            changed=time.time_ns(),
        )


NEW_ROOT = TreeEntry(stat.S_IFDIR | 0o755, 0, 0, 0, None)


def as_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def split(path: str) -> tuple[str, str]:
    parent, _, name = path.rpartition("/")
    return parent, name


def new_id() -> str:
    """Return an identity, or the id of a content."""
    return secrets.token_hex(12)


def _as_entry(row: Sequence[Any]) -> TreeEntry:
    """Return the entry for all columns of a row. An entry of version 1 gets the identity that it keeps later."""
    _, parent, name, *values = row
    entry = TreeEntry(*values)
    if not name:
        return entry._replace(identity="")
    if not entry.identity:
        return entry._replace(identity=entry.content or f"{parent}/{name}".encode().hex().upper())
    return entry


def _in_version_1(path: str) -> str | None:
    """Return the full path for tables of version 1; None if a later version has created its directory."""
    identity, slash, rest = path.partition("/")
    try:
        directory = bytes.fromhex(identity).decode()
    except ValueError:
        return None
    return directory + slash + rest if directory.startswith("/") else None


class Tree:
    """The directory with this name. Without a `cursor` it is empty, as before the database's first transaction."""

    query_error: type[Exception] = OperationalError  # of `rows`, if a column is missing

    def __init__(self, cursor: Any, directory: str) -> None:
        self.cursor = cursor
        self.directory = directory

    def rows(self, sql: str, *values: object) -> list[Any]:
        return [] if self.cursor is None else list(self.cursor.execute(sql, values).fetchall())

    def tables_version(self) -> int:
        """Return the version of the tables; 0 without any."""
        rows = self.rows("PRAGMA user_version")
        return int(rows[0][0]) if rows else 0

    def find(self, path: str) -> TreeEntry | None:
        row = self._find_row(path)
        if row is None:
            return None if path else NEW_ROOT
        return _as_entry(row)

    def _find_row(self, path: str) -> Sequence[Any] | None:
        if path and "/" not in path:
            rows = self._by_identity(f"SELECT * {_BY_IDENTITY}", self.directory, path)
            if rows is None:
                full = _in_version_1(path)
                return None if full is None else self._find_row(full)
        else:
            parent, name = split(path)
            rows = self._in_directory(parent, "*", "name = %s", name)
        return rows[0] if rows else None

    def full_path(self, path: str) -> str | None:
        """Return the path from the root; None if the directory at which it begins is gone."""
        identity, slash, rest = path.partition("/")
        if not identity:
            return path
        rows = self._by_identity(_FULL_PATH, self.directory, identity)
        if rows is None:
            return _in_version_1(path)
        return f"{rows[0][0]}{slash}{rest}" if rows else None

    def children(self, path: str, limit: int = -1) -> dict[str, int]:
        """Return the mode of each name in a directory."""
        return dict(self._in_directory(path, "name, mode", "name > '' LIMIT %s", limit))

    def _in_directory(self, path: str, columns: str, condition: str, value: object) -> list[Any]:
        """Select among the entries of a directory. It is one statement, so no rename can come in between."""
        select = f"SELECT {columns} FROM litefs_entries WHERE directory = %s AND parent ="
        identity, slash, rest = path.partition("/")
        if not identity:
            return self.rows(f"{select} %s AND {condition}", self.directory, path, value)
        sql = f"{select} ({_FULL_PATH}) || %s AND {condition}"
        rows = self._by_identity(sql, self.directory, self.directory, identity, slash + rest, value)
        if rows is None:
            full = _in_version_1(path)
            return [] if full is None else self._in_directory(full, columns, condition, value)
        return rows

    def _by_identity(self, sql: str, *values: object) -> list[Any] | None:
        """Return None if the tables have version 1. They keep it until the next change, which needs a primary."""
        try:
            return self.rows(sql, *values)
        except self.query_error:
            if self.tables_version() == 1:
                return None
        return self.rows(sql, *values)  # they may just have been migrated

    def descendants(self, path: str) -> Iterator[tuple[str, TreeEntry]]:
        """Yield each entry below a full path, with its own. A parent comes before its children."""
        # "0" follows "/".
        sql = (
            "SELECT * FROM litefs_entries WHERE directory = %s AND name > '' "
            "AND parent >= %s AND parent < %s AND (parent = %s OR parent >= %s) ORDER BY parent, name"
        )
        for row in self.rows(sql, self.directory, path, f"{path}0", path, f"{path}/"):
            _, parent, name, *_ = row
            yield f"{parent}/{name}", _as_entry(row)

    def read(self, entry: TreeEntry, offset: int, size: int) -> bytes:
        """Return a part of a file. Raise ESTALE if its content is gone."""
        size = min(size, entry.size - offset)
        if size <= 0:
            return b""
        first, start = divmod(offset, CHUNK_SIZE)
        last = (offset + size - 1) // CHUNK_SIZE
        return b"".join(self.chunks(entry, first, last))[start : start + size]

    def chunks(self, entry: TreeEntry, first: int, last: int) -> list[bytes]:
        """Return the chunks with these numbers. Raise ESTALE if any is gone."""

        def select(column: str) -> list[Any]:
            sql = f"SELECT {column}, number FROM litefs_chunks WHERE content = %s AND number BETWEEN %s AND %s"
            return self.rows(f"{sql} ORDER BY number", entry.content, first, last)

        found = None
        if self.cursor is not None and entry.size > direct_read.MIN_SIZE:
            found = direct_read.read(self.cursor.db, "litefs_chunks", "data", lambda: select("id"))
        chunks = [data for data, _ in select("data")] if found is None else [data for _, data in found]
        if len(chunks) != last - first + 1:
            raise as_error(errno.ESTALE)
        return chunks

    def is_unlinked(self, content: str) -> bool:
        return bool(self.rows("SELECT 1 FROM litefs_unlinked WHERE content = %s", content))

    def find_marks(self, marks: Sequence[str]) -> set[str]:
        sql = "SELECT mark FROM litefs_marks WHERE directory = %s AND mark IN (SELECT value FROM json_each(%s))"
        return {mark for (mark,) in self.rows(sql, self.directory, json.dumps(marks))}

    def name_version(self, marker: str) -> int | None:
        """Return the version of the name with this marker (../files/DESIGN.md); None if it has none."""
        sql = "SELECT mark FROM litefs_marks WHERE directory = %s AND mark BETWEEN %s AND %s"
        for (mark,) in self.rows(sql, self.directory, *upload_names.version_range(marker)):
            return upload_names.parse_version(mark)[1]
        return None

    def has_mark(self, mark: str) -> bool:
        return bool(self.rows("SELECT 1 FROM litefs_marks WHERE directory = %s AND mark = %s", self.directory, mark))
