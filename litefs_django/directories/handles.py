"""The open() calls of files, and which close() saves."""

from __future__ import annotations

import errno
import itertools
import os
from contextlib import suppress
from dataclasses import dataclass, field

from litefs_django import conf
from litefs_django._litefs.databases.sqlite_header import SQLITE_MAGIC
from litefs_django.directories import callers
from litefs_django.directories.file import File
from litefs_django.directories.tree import split

_SQLITE_FLAGS = os.O_RDWR | os.O_NOFOLLOW  # of a database (os_unix.c); mkstemp() adds O_EXCL


@dataclass
class Handle:
    """One open() of a file. A child process, or a copy of the descriptor, shares it."""

    number: int
    file: File
    flags: int
    has_changed: bool  # True if the open() itself has created or truncated the file
    opener: int  # a thread
    process: int | None  # of `opener`; None if the handle cannot change the file
    is_killed: bool = False  # True once a signal has killed a writer
    writers: dict[int, int | None] = field(default_factory=dict)  # the process of each thread that has changed the file

    @property
    def may_change(self) -> bool:
        return self.process is not None

    def process_of(self, thread: int) -> int | None:
        return self.process if thread == self.opener else callers.process_of(thread)

    def write(self, thread: int, data: memoryview, offset: int | None) -> None:
        is_opened_by_sqlite = self.flags & (_SQLITE_FLAGS | os.O_EXCL | os.O_TRUNC) == _SQLITE_FLAGS
        if is_opened_by_sqlite and offset == 0 and data[: len(SQLITE_MAGIC)] == SQLITE_MAGIC:
            _refuse_database(self.file)
        self._add_writer(thread)
        self.file.write(data, offset)

    def truncate(self, thread: int, size: int) -> None:
        self._add_writer(thread)
        self.file.truncate(size)

    def _add_writer(self, thread: int) -> None:
        if thread not in self.writers:
            self.writers[thread] = self.process_of(thread)


class Handles:
    """The handles of one mount. The methods raise OSError."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._handles: dict[int, Handle] = {}

    def __getitem__(self, number: int) -> Handle:
        return self._handles[number]

    def add(self, file: File, thread: int, flags: int, *, is_created: bool = False) -> Handle:
        has_changed = is_created or bool(flags & os.O_TRUNC)
        may_change = has_changed or flags & os.O_ACCMODE != os.O_RDONLY
        process = callers.process_of(thread) if may_change else None
        handle = Handle(next(self._numbers), file, flags, has_changed, thread, process)
        # The handle comes first. Without it, a late `remove` of another would save the truncated file.
        self._handles[handle.number] = handle
        try:
            if flags & os.O_TRUNC:
                file.truncate(0)
        except BaseException:
            del self._handles[handle.number]
            raise
        return handle

    def flush(self, handle: Handle, thread: int) -> None:
        """Save the file if this is the last close() of a process that has changed it (DESIGN.md, rule 6).

        Linux calls this for each close(), also of a copy of the descriptor that was never used.
        """
        file = handle.file
        if not handle.may_change or not (file.is_changed or file.error):
            return
        process = handle.process_of(thread)
        has_opened = process == handle.process and (handle.has_changed or bool(handle.writers))
        has_written = process in handle.writers.values()
        if not has_opened and not has_written:
            return
        if self._has_other_descriptor(handle, thread):
            return
        if not handle.flags & os.O_APPEND and callers.was_killed(thread):
            handle.is_killed = True
            if self._is_needed_by_others(file):
                return
            file.fail(errno.ECANCELED, "a signal has killed its writer")
        file.save()

    def _has_other_descriptor(self, handle: Handle, thread: int) -> bool:
        """Return True if the process can still write. Shells and NumPy close copies of a descriptor, and go on writing.

        /proc does not show the handle of a descriptor. If that is in doubt, return False, so that close() saves.
        """
        file = handle.file
        if file.path is None or len(self._writers_of(file)) > 1:
            return False
        can_write = callers.can_write(thread, split(file.path)[1], file.number)
        return can_write and len(self._writers_of(file)) == 1  # another thread may have opened the file since

    def _is_needed_by_others(self, file: File) -> bool:
        """Return True if a killed writer's inode must stay, because other processes write to it, or may lock it."""
        others = [handle for handle in self._handles_of(file) if not handle.is_killed]
        return any(handle.may_change or file.is_empty for handle in others)

    def remove(self, handle: Handle) -> None:
        """End a handle after its last close() and memory map. Save the file, because a map may have written."""
        file = handle.file
        del self._handles[handle.number]
        # With the lock, no new handle can truncate the file between the check and the saving.
        with file.lock, suppress(OSError):  # the file has logged it
            if handle.may_change and file.is_unsaved and not self._writers_of(file):
                file.save()

    def _writers_of(self, file: File) -> list[Handle]:
        return [handle for handle in self._handles_of(file) if handle.may_change]

    def _handles_of(self, file: File) -> list[Handle]:
        return [handle for handle in self._handles.copy().values() if handle.file is file]

    def refuse_journal(self, path: str) -> None:
        """Raise OSError if SQLite is about to create this file, because it writes to a database."""
        database, _, suffix = path.rpartition("-")
        if suffix in ("journal", "wal", "shm"):
            for handle in self._handles.copy().values():
                if handle.file.path == database and handle.flags & os.O_NOFOLLOW:
                    _refuse_database(handle.file)


def _refuse_database(file: File) -> None:
    file.fail(
        errno.EPERM,
        "SQLite cannot write to it, because the nodes share only whole files, and no locks. Add the database to "
        f"DATABASES, with the ENGINE {conf.ENGINE}.",
    )
    file.raise_if_failed()
