"""Reads a shared directory from the database. A path is "" for the root, or like "/avatars/a.png"."""

from __future__ import annotations

import errno
import json
import os
import stat
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from litefs_django.db import direct_read
from litefs_django.directories.database import CHUNK_SIZE

_COLUMNS = "mode, size, modified, changed, content"


class Entry(NamedTuple):
    """A file or a directory. The times are nanoseconds of Unix time. A file that is not stored yet has no `content`."""

    mode: int
    size: int
    modified: int
    changed: int
    content: str | None

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def with_attributes(self, permissions: int | None, modified: int | None) -> Entry:
        """Return the entry after chmod() or utime(). None keeps a value."""
        return self._replace(
            mode=self.mode if permissions is None else stat.S_IFMT(self.mode) | permissions,
            modified=self.modified if modified is None else modified,
            changed=time.time_ns(),
        )


NEW_ROOT = Entry(stat.S_IFDIR | 0o755, 0, 0, 0, None)


def as_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def split(path: str) -> tuple[str, str]:
    parent, _, name = path.rpartition("/")
    return parent, name


class Tree:
    """The directory with this name. Without a `cursor` it is empty, as before the database's first transaction."""

    def __init__(self, cursor: Any, directory: str) -> None:
        self.cursor = cursor
        self.directory = directory

    def rows(self, sql: str, *values: object) -> list[Any]:
        return [] if self.cursor is None else list(self.cursor.execute(sql, values).fetchall())

    def find(self, path: str) -> Entry | None:
        sql = f"SELECT {_COLUMNS} FROM litefs_entries WHERE directory = %s AND parent = %s AND name = %s"
        for row in self.rows(sql, self.directory, *split(path)):
            return Entry(*row)
        return None if path else NEW_ROOT

    def children(self, path: str, limit: int = -1) -> dict[str, int]:
        """Return the mode of each name in a directory."""
        sql = "SELECT name, mode FROM litefs_entries WHERE directory = %s AND parent = %s AND name > '' LIMIT %s"
        return dict(self.rows(sql, self.directory, path, limit))

    def descendants(self, path: str) -> Iterator[tuple[str, Entry]]:
        """Yield the path of each entry below a directory. A parent comes before its children."""
        # "0" follows "/".
        sql = (
            f"SELECT parent || '/' || name, {_COLUMNS} FROM litefs_entries WHERE directory = %s AND name > '' "
            "AND parent >= %s AND parent < %s AND (parent = %s OR parent >= %s) ORDER BY parent, name"
        )
        for found, *row in self.rows(sql, self.directory, path, f"{path}0", path, f"{path}/"):
            yield found, Entry(*row)

    def read(self, entry: Entry, offset: int, size: int) -> bytes:
        """Return a part of a file. Raise ESTALE if its content is gone."""
        size = min(size, entry.size - offset)
        if size <= 0:
            return b""
        first, start = divmod(offset, CHUNK_SIZE)
        last = (offset + size - 1) // CHUNK_SIZE
        return b"".join(self.chunks(entry, first, last))[start : start + size]

    def chunks(self, entry: Entry, first: int, last: int) -> list[bytes]:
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

    def has_mark(self, mark: str) -> bool:
        return bool(self.rows("SELECT 1 FROM litefs_marks WHERE directory = %s AND mark = %s", self.directory, mark))
