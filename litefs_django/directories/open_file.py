"""A file that processes of this node have open. Its changes are in a temporary copy until `save`."""

from __future__ import annotations

import errno
import logging
import os
import stat
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

from litefs_django import conf
from litefs_django.directories import calls
from litefs_django.directories.store import MAX_FILE_SIZE, PART_SIZE, Store
from litefs_django.directories.tree import Entry, as_error

logger = logging.getLogger("litefs_django.directories")

_APPEND_ATTEMPTS = 20


class OpenFile:
    """All handles of a path share one object, as they share one inode in Linux.

    - `path` is None once the file is removed.
    - `replaces` is the condition for the next `save`, as in `Changes.store`.
    - `error` is the errno of all further calls, after a change has failed or another node has replaced the file.
    """

    def __init__(self, store: Store, path: str, entry: Entry) -> None:
        self.path: str | None = path
        self.entry = entry
        self.replaces = entry.content
        self.is_changed = entry.content is None
        self.error = 0
        self.openers: list[int] = []  # a thread for each handle
        self.outdated_at: float | None = None  # when another node's content was first noticed
        self.lock = threading.RLock()
        self._store = store
        self._copy: IO[bytes] | None = None
        self._appended_at: int | None = entry.size  # None after any other kind of write

    def check(self) -> None:
        if self.error:
            raise as_error(self.error)

    def refresh(self, stored: Entry) -> None:
        """Take the mode and the times from the database, unless the file is being changed."""
        if self.lock.acquire(blocking=False):  # the caller has the lock of the names
            if not self.is_changed and stored.content == self.entry.content:
                self.entry = stored
            self.lock.release()

    def read(self, offset: int, size: int) -> bytes:
        self.check()
        if self._copy is None:
            return self._store.read(self.entry, offset, size)
        with self.lock:
            self.check()
            return os.pread(self._copy.fileno(), size, offset)

    def write(self, data: bytes, offset: int | None) -> None:
        """Append if `offset` is None."""
        with self._changing():
            if offset is not None:
                self._appended_at = None
            start = self.entry.size if offset is None else offset
            size = max(self.entry.size, start + len(data))
            descriptor = self._prepare_copy(size)
            if os.pwrite(descriptor, data, start) < len(data):
                raise as_error(errno.ENOSPC)
            self._set_size(size)

    def truncate(self, size: int) -> None:
        with self._changing():
            self._appended_at = None
            if not size:
                self._set_size(0)  # so that nothing is copied
                if self.replaces:
                    self.replaces = None  # the new content does not depend on the old one
            os.ftruncate(self._prepare_copy(size), size)
            self._set_size(size)

    def set_attributes(self, permissions: int | None, modified: int | None) -> None:
        entry = self.entry._replace(changed=time.time_ns())
        if permissions is not None:
            entry = entry._replace(mode=stat.S_IFREG | permissions)
        if modified is not None:
            entry = entry._replace(modified=modified)
        self.entry = entry

    def save(self) -> None:
        """Return when the cluster has saved the changes."""
        with self._changing():
            if not self.is_changed or self.path is None:
                return
            attempts = _APPEND_ATTEMPTS if self._appended_at is not None and self.replaces is not None else 1
            for left in reversed(range(attempts)):
                try:
                    self.entry = self._store.save(self.path, self._prepare_copy(0), self.entry, self.replaces)
                    break
                except OSError as error:
                    if error.errno not in (errno.ESTALE, errno.EEXIST) or not left:
                        raise
                self._append_to_newest(self.path)
                if self._appended_at == self.entry.size:  # nothing was written, as by touch()
                    break
            self.replaces = self.entry.content
            self._appended_at = self.entry.size
            self.is_changed = False

    def _append_to_newest(self, path: str) -> None:
        """Move the appended bytes behind the content that another node has stored."""
        old = self._copy
        start = self._appended_at
        assert old is not None
        assert start is not None
        self._store.catch_up(path)
        newest = self._store.find(path)
        if newest is None or newest.is_directory:
            raise as_error(errno.ESTALE)
        end = self.entry.size
        self._copy = None
        self.entry = newest
        self.replaces = newest.content
        self._appended_at = newest.size
        with old:
            for offset in range(start, end, PART_SIZE):
                self.write(os.pread(old.fileno(), PART_SIZE, offset), None)

    def forbid_appending(self) -> None:
        """Let `save` fail if another node has taken the name."""
        self._appended_at = None

    def fail(self, number: int) -> None:
        """Drop the changes."""
        with self.lock:
            self.error = self.error or number
            self.close()

    def close(self) -> None:
        if self._copy is not None:
            self._copy.close()

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """After an error, the copy lacks a part, and must never be stored."""
        with self.lock:
            self.check()
            try:
                yield
            except OSError as error:
                self.fail(error.errno or errno.EIO)
                raise

    def _prepare_copy(self, size: int) -> int:
        """Return the descriptor of the copy, which is about to grow to `size`."""
        if size > MAX_FILE_SIZE:
            logger.warning("%r was not saved: the limit for a file is %d bytes", self.path, MAX_FILE_SIZE)
            raise as_error(errno.EFBIG)
        if size:
            calls.check_space(size)
        if self._copy is None:
            # /tmp may be in memory.
            copy = tempfile.TemporaryFile(dir=conf.get_settings().data_path)  # noqa: SIM115
            try:
                self._store.copy(self.entry, copy)
            except BaseException:
                copy.close()
                raise
            self._copy = copy
        return self._copy.fileno()

    def _set_size(self, size: int) -> None:
        now = time.time_ns()
        self.is_changed = True
        self.entry = self.entry._replace(size=size, modified=now, changed=now)
