"""The changes of a shared directory. Each is one transaction on the primary, and raises OSError as a disk would."""

import errno
import stat
import time
from collections.abc import Sequence
from itertools import starmap
from typing import Any, Final, NamedTuple

from litefs_django.db.used_ids.upload_names import VERSION, marker, parse_version, version_mark, version_range
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.tree import Tree, TreeEntry, as_error, new_id, split

# Seconds until content without an entry is deleted.
KEEP_REPLACED = 60  # so that running reads can finish
_KEEP_UNFINISHED = 3600
_SWEPT_CHUNKS = 32  # in one transaction

# The values of `replaces` in `Changes.store`, besides the id of a content. Nodes send them to each other.
NO_FILE: Final = ""
ANY_FILE: Final = None

_ENTRIES = (
    "litefs_entries (directory, parent, name, mode, size, modified, changed, content, identity) "
    "VALUES (%s, %s, %s, %s, %s, %s, %s, %s, %s)"
)
_INSERT_CHUNK = "INSERT INTO litefs_chunks (content, number, data) VALUES (%s, %s, %s)"
_INSERT_MARK = "INSERT OR IGNORE INTO litefs_marks (directory, mark) VALUES (%s, %s)"


class NewFile(NamedTuple):
    """A small file for `Changes.add_files`. Its `mark` records that it has been copied."""

    path: str
    size: int
    mode: int
    modified: int
    mark: str


class Changes(Tree):
    """One transaction. Nodes call these methods by name. A node's own copy may be old, so they check each condition.

    `data` is the part of a file that comes with the call. A `content_id` is the random id of a file's chunks, as in
    `TreeEntry.content`. database.py describes the tables.
    """

    def __init__(self, cursor: Any, directory: str, data: bytes) -> None:
        super().__init__(cursor, directory)
        self.data = data

    def add_part(self, content_id: str, offset: int) -> None:
        """Add `data` to a content that no entry has yet."""
        self._add_chunks(content_id, offset)
        self._expire(content_id, _KEEP_UNFINISHED)

    def store(
        self, path: str, content_id: str, size: int, mode: int, modified: int, replaces: str | None, mark: str = ""
    ) -> None:
        """Give `path` a content, which ends with `data`.

        `replaces` is what the path must have until now: the id of a content, NO_FILE, or ANY_FILE for no condition.
        """
        path = self._resolve(path)
        old = self.find(path)
        if old is not None and old.is_directory:
            raise as_error(errno.EEXIST if stat.S_ISLNK(mode) else errno.EISDIR)
        current = old.content if old else NO_FILE
        if replaces is not ANY_FILE and replaces != current:
            raise as_error(errno.EEXIST if replaces == NO_FILE else errno.ESTALE)
        self._add_chunks(content_id, size - len(self.data))
        # A failover without a standby, or a restore, can lose earlier parts.
        if self.rows("SELECT total(length(data)) FROM litefs_chunks WHERE content = %s", content_id) != [(size,)]:
            raise as_error(errno.EIO)
        self.rows("DELETE FROM litefs_unlinked WHERE content = %s", content_id)
        identity = old.identity if old is not None and old.is_file else content_id
        self._put(path, TreeEntry(mode, size, modified, time.time_ns(), content_id, identity), old)
        if mark:
            self.add_marks([mark])

    def add_files(self, files: Sequence[Sequence[Any]]) -> None:
        """Create each `NewFile` and its parents. `data` has their contents, one after the other."""
        now = time.time_ns()
        data = memoryview(self.data)
        parents = set()
        entries = []
        chunks = []
        marks = []
        for file in starmap(NewFile, files):
            content_id = new_id()
            parent, name = split(file.path)
            parents.add(parent)
            entry = TreeEntry(file.mode, file.size, file.modified, now, content_id, identity=content_id)
            entries.append((self.directory, parent, name, *entry))
            for number, start in enumerate(range(0, file.size, CHUNK_SIZE)):
                chunks.append((content_id, number, data[start : min(start + CHUNK_SIZE, file.size)]))
            marks.append((self.directory, file.mark))
            data = data[file.size :]
        for parent in parents:
            self._make_directories(parent)
            self._touch(parent)
        self.cursor.executemany(f"INSERT OR IGNORE INTO {_ENTRIES}", entries)
        if self.cursor.rowcount != len(entries):
            raise as_error(errno.EEXIST)
        self.cursor.executemany(_INSERT_CHUNK, chunks)
        self.cursor.executemany(_INSERT_MARK, marks)

    def _make_directories(self, path: str) -> None:
        if self.find(path) is None:
            self._make_directories(split(path)[0])
            self.make_directory(path, 0o755)

    def make_directory(self, path: str, mode: int, identity: str = "") -> None:
        path = self._resolve(path)
        if self.find(path) is not None:
            raise as_error(errno.EEXIST)
        now = time.time_ns()
        self._put(path, TreeEntry(stat.S_IFDIR | mode, 0, now, now, None, identity or new_id()), None)

    def remove(self, path: str, is_directory: bool, only_if_empty: bool = False) -> None:
        path = self._resolve(path)
        entry = self._get(path)
        if only_if_empty and entry.size:
            raise as_error(errno.ENOTEMPTY)
        self._check_replaceable(path, entry, is_directory=is_directory)
        self._delete(path, entry)
        self._touch(split(path)[0])
        if entry.content:
            self._expire(entry.content, KEEP_REPLACED)

    def rename(self, old: str, new: str, may_replace: bool = True) -> None:
        old = self._resolve(old)
        new = self._resolve(new)
        entry = self._get(old)
        replaced = self.find(new)
        if replaced is not None and not may_replace:
            raise as_error(errno.EEXIST)
        if new == old:
            return
        if new.startswith(f"{old}/"):
            raise as_error(errno.EINVAL)
        if replaced is not None:
            self._check_replaceable(new, replaced, is_directory=entry.is_directory)
        descendants = list(self.descendants(old))
        self._delete(old, entry)
        self._touch(split(old)[0])
        self._put(new, entry._replace(changed=time.time_ns()), replaced)
        for path, descendant in descendants:
            self._delete(path, descendant)
            self._write(new + path.removeprefix(old), descendant)
            self._check_version(new + path.removeprefix(old), replaced=None)

    def set_attributes(self, path: str, permissions: int | None, modified: int | None, identity: str = "") -> None:
        """Change an entry. With `identity`, raise ESTALE if another one has taken its name."""
        path = self._resolve(path)
        entry = self._get(path)
        if identity and identity != entry.identity:
            raise as_error(errno.ESTALE)
        self._write(path, entry.with_attributes(permissions, modified))

    def add_marks(self, marks: Sequence[str]) -> None:
        for mark in marks:
            if mark.startswith(VERSION):  # a name has only one
                sql = "DELETE FROM litefs_marks WHERE directory = %s AND mark BETWEEN %s AND %s"
                self.rows(sql, self.directory, *version_range(parse_version(mark)[0]))
            self.rows(_INSERT_MARK, self.directory, mark)

    def remove_marks(self, prefix: str) -> None:
        self.rows("DELETE FROM litefs_marks WHERE directory = %s AND mark LIKE %s", self.directory, f"{prefix}%")

    def abandon(self, content_id: str) -> None:
        """Let the next sweep delete the parts of a file that could not be stored."""
        self.rows("UPDATE litefs_unlinked SET expires = 0 WHERE content = %s", content_id)

    def sweep(self) -> None:
        """Delete some of the content that has expired."""
        left = _SWEPT_CHUNKS
        expired = self.rows("SELECT content FROM litefs_unlinked WHERE expires <= %s LIMIT %s", time.time(), left)
        for (content_id,) in expired:
            chunks = self.rows("SELECT id FROM litefs_chunks WHERE content = %s LIMIT %s", content_id, left)
            for (chunk,) in chunks:
                self.rows("DELETE FROM litefs_chunks WHERE id = %s", chunk)
            left -= len(chunks)
            if not left:  # this content may have more chunks, so its row stays for the next sweep
                return
            self.rows("DELETE FROM litefs_unlinked WHERE content = %s", content_id)

    def seconds_until_sweep(self) -> float | None:
        ((expires,),) = self.rows("SELECT min(expires) FROM litefs_unlinked")
        return None if expires is None else max(0.0, expires - time.time())

    def _resolve(self, path: str) -> str:
        full = self.full_path(path)
        if full is None:
            raise as_error(errno.ENOENT)
        return full

    def _get(self, path: str) -> TreeEntry:
        entry = self.find(path)
        if entry is None:
            raise as_error(errno.ENOENT)
        return entry

    def _check_replaceable(self, path: str, entry: TreeEntry, *, is_directory: bool) -> None:
        if entry.is_directory != is_directory:
            raise as_error(errno.ENOTDIR if is_directory else errno.EISDIR)
        if is_directory and self.children(path, limit=1):
            raise as_error(errno.ENOTEMPTY)

    def _add_chunks(self, content_id: str, offset: int) -> None:
        for start in range(0, len(self.data), CHUNK_SIZE):
            number = (offset + start) // CHUNK_SIZE
            self.rows(_INSERT_CHUNK, content_id, number, self.data[start : start + CHUNK_SIZE])

    def _expire(self, content_id: str, seconds: int) -> None:
        sql = "INSERT OR REPLACE INTO litefs_unlinked (content, expires) VALUES (%s, %s)"
        self.rows(sql, content_id, int(time.time()) + seconds)

    def _put(self, path: str, entry: TreeEntry, replaced: TreeEntry | None) -> None:
        self._touch(split(path)[0])
        self._write(path, entry)
        self._check_version(path, replaced)
        if replaced is not None and replaced.content:
            self._expire(replaced.content, KEEP_REPLACED)

    def _write(self, path: str, entry: TreeEntry) -> None:
        self.rows(f"INSERT OR REPLACE INTO {_ENTRIES}", self.directory, *split(path), *entry)

    def _delete(self, path: str, entry: TreeEntry) -> None:
        sql = "DELETE FROM litefs_entries WHERE directory = %s AND parent = %s AND name = %s"
        self.rows(sql, self.directory, *split(path))
        if not entry.is_directory:
            self._change_version(path)

    def _check_version(self, path: str, replaced: TreeEntry | None) -> None:
        """Keep the signed URLs of earlier files from opening the one that now has this path."""
        if replaced is not None:
            if replaced.size:  # an empty file only reserves the name
                self._change_version(path)
            return
        # A restore, and format 10 and older, leave a marker without a version.
        used = marker(path.removeprefix("/"))
        if self.has_mark(used) and self.name_version(used) is None:
            self._change_version(path)

    def _change_version(self, path: str) -> None:
        used = marker(path.removeprefix("/"))
        self.add_marks([used, version_mark(used, time.time_ns())])

    def _touch(self, path: str) -> None:
        """Update the times of a directory. Raise OSError if another node has removed it."""
        entry = self._get(path)
        if not entry.is_directory:
            raise as_error(errno.ENOTDIR)
        now = time.time_ns()
        self._write(path, entry._replace(modified=now, changed=now))
