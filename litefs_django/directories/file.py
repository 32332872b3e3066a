"""A file as Linux knows it on this node. Its changes are in a temporary copy until `save`."""

import errno
import logging
import os
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import IO

from litefs_django.conf import site_conf
from litefs_django.directories import calls
from litefs_django.directories.changes import ANY_FILE, NO_FILE
from litefs_django.directories.store import PART_SIZE, Store
from litefs_django.directories.tree import TreeEntry, as_error, split
from litefs_django.ipc.shared_mounts import MAX_FILE_SIZE

logger = logging.getLogger("litefs_django.directories")

_APPEND_ATTEMPTS = 20
_OUTDATED = "outdated"  # no content has this id, so as `replaces` it always causes a conflict
_CONFLICTS = (errno.ESTALE, errno.EEXIST)
_REASONS = {
    errno.ESTALE: "another node has changed or deleted it",
    errno.ENOENT: "another node has removed its directory",
    errno.EEXIST: "another node has created it",
    errno.EROFS: "there is no primary",
    errno.EFBIG: f"the limit for a file is {MAX_FILE_SIZE >> 30} GiB",
}


class File:
    """One inode of Linux, which all its handles share. Only they change its content, never another node.

    The first change creates a temporary copy, which all handles then use. `save` stores it, unless another node has
    changed the path in the meantime. After such a conflict, bytes that were only appended go behind the other node's
    content. Any other change fails.

    `lock` protects the content and the entries. `Inodes` changes `path` and `handles`, under its own lock.
    """

    def __init__(self, store: Store, number: int, path: str | None, entry: TreeEntry) -> None:
        self.number = number
        # The place where it is saved, also after another node has replaced it there. None once this node removed it.
        self.path = path
        self.handles = 0
        self.lock = threading.RLock()
        self.entry = entry  # as this node shows it, with the unsaved changes
        self.is_changed = entry.content is None  # since the last `save`; a new file begins like that
        self.error = 0  # the errno of all further changes, after one has failed; reading still works
        # The condition for the next `save`, as in `Changes.store`. `Namespace.create` chooses that of a new file.
        self.replaces = entry.content
        self._store = store
        self._copy: IO[bytes] | None = None
        self._stored = entry  # the last version that the database has had
        # The offset of the unsaved bytes, while all changes have been appends. None after any other change.
        self._appended_at: int | None = entry.size

    @property
    def is_unsaved(self) -> bool:
        return self.is_changed and not self.error

    @property
    def needs_copy(self) -> bool:
        """True if the database has never had this content. After `_append_to_newest`, only the size shows that."""
        return self.is_changed or self.entry.size != self._stored.size

    @property
    def is_empty(self) -> bool:
        """True if both this version and the last stored one are empty, as those of a lock file."""
        return not self.entry.size and not self._stored.size

    def has_content_of(self, stored: TreeEntry) -> bool:
        is_same = stored.content == self.entry.content or (self.is_empty and not stored.size)
        return is_same and not stored.is_directory and not self.error

    def raise_if_failed(self) -> None:
        if self.error:
            raise as_error(self.error)

    def refresh(self, stored: TreeEntry) -> None:
        """Take the mode and the times from the database, unless the file is being changed."""
        # The caller has the lock of `Inodes`, which comes after a file's own. Waiting here could deadlock.
        if self.lock.acquire(blocking=False):
            if not self.needs_copy and self.has_content_of(stored):
                self.entry = self._stored = stored
                self.replaces = stored.content
            self.lock.release()

    def read(self, offset: int, size: int) -> bytes:
        if self._copy is None:  # stored content never changes, so this needs no lock
            return self._store.read(self.entry, offset, size)
        with self.lock:
            return os.pread(self._copy.fileno(), size, offset)

    def write(self, data: bytes | memoryview, offset: int | None) -> None:
        """Write into the copy, at its end if `offset` is None."""
        with self._changing():
            if offset is not None:
                self._appended_at = None
            self._write(data, self.entry.size if offset is None else offset)

    def _write(self, data: bytes | memoryview, offset: int) -> None:
        size = max(self.entry.size, offset + len(data))
        if os.pwrite(self._prepare_copy(size), data, offset) < len(data):
            raise as_error(errno.ENOSPC)
        self._set_size(size)

    def truncate(self, size: int) -> None:
        with self._changing():
            self._appended_at = None
            if not size:
                self._set_size(0)  # so that nothing is copied
                if self.replaces != NO_FILE:
                    self.replaces = ANY_FILE  # the new content does not depend on the old one
            os.ftruncate(self._prepare_copy(size), size)
            self._set_size(size)

    def save(self) -> None:
        """Return when the cluster has saved the changes."""
        with self._changing():
            if not self.is_changed or self.path is None:
                return
            try:
                self._store_copy(self.path)
            except OSError as error:
                if error.errno not in _CONFLICTS or self._appended_at is None:
                    raise
                self._append_to_newest(self.path, self._appended_at)
                # The copy lacks the other node's bytes, so it must never replace the stored file.
                self.replaces = _OUTDATED
            self._appended_at = self.entry.size
            self.is_changed = False

    def _store_copy(self, path: str) -> None:
        entry = self.entry
        if entry.content and entry.mode == self._stored.mode:
            # Another node may have changed the permissions since.
            newest = self._store.find(path)
            if newest is not None and newest.content == entry.content:
                entry = entry._replace(mode=newest.mode)
        descriptor = self._prepare_copy(size=0)  # the copy does not grow
        saved = self._store.save(path, descriptor, entry, self.replaces)
        self.entry = self._stored = saved
        self.replaces = saved.content

    def _append_to_newest(self, path: str, start: int) -> None:
        """Store the bytes from `start` on behind another node's content. This file keeps its own."""
        for attempt in range(1, _APPEND_ATTEMPTS + 1):
            self._store.catch_up(path)
            newest = self._store.find(path)
            if newest is None or not newest.is_file:
                raise as_error(errno.ESTALE)
            if start == self.entry.size:  # nothing was written, as by touch()
                return
            # Linux never sees this file, so it needs no inode number.
            with closing(File(self._store, number=0, path=path, entry=newest)) as joined:
                for offset in range(start, self.entry.size, PART_SIZE):
                    joined._write(self.read(offset, PART_SIZE), joined.entry.size)
                try:
                    joined._store_copy(path)
                except OSError as error:
                    if error.errno not in _CONFLICTS or attempt == _APPEND_ATTEMPTS:
                        raise
                else:
                    return

    def forbid_appending(self) -> None:
        """Let `save` fail if another node has taken the name."""
        self._appended_at = None

    def keep_content(self) -> None:
        """Copy the content if the database is about to delete it. Raise OSError."""
        content = self.entry.content
        if self._copy is None and content and self._store.query(lambda tree: tree.is_unlinked(content)):
            with self.lock:
                if self.handles:
                    self._prepare_copy(self.entry.size)

    def fail(self, number: int, reason: str = "") -> None:
        """Never save the changes. Many programs ignore the error of close(), so the log has it, too."""
        with self.lock:
            if not self.error and self.path is not None:
                what = "may not be" if number == errno.EIO else "was not"
                name = self._describe(self.path)
                logger.error("%r %s saved: %s", name, what, reason or _REASONS.get(number) or os.strerror(number))
            self.error = self.error or number

    def _describe(self, path: str) -> str:
        with suppress(OSError):  # the store has logged it
            if full := self._store.full_path(path):
                return f"{self._store.name}{full}"
        return f"{self._store.name}/.../{split(path)[1]}"

    def take_copy(self) -> IO[bytes] | None:
        """Return the temporary copy, which the caller must close. Call this when no handle is left."""
        copy = self._copy
        self._copy = None
        return copy

    def close(self) -> None:
        if copy := self.take_copy():
            copy.close()

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Lock the file for a change. After an error, the copy lacks a part, so the file refuses further changes."""
        with self.lock:
            self.raise_if_failed()
            try:
                yield
            except OSError as error:
                self.fail(error.errno or errno.EIO)
                raise

    def _prepare_copy(self, size: int) -> int:
        """Return the descriptor of the copy, which is about to grow to `size`."""
        if size > MAX_FILE_SIZE:
            raise as_error(errno.EFBIG)
        if size:
            calls.check_space(size)
        if self._copy is None:
            # /tmp may be in memory.
            copy = tempfile.TemporaryFile(dir=site_conf.get_settings().data_path)  # noqa: SIM115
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
