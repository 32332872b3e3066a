"""The open() calls of files, and which close() saves.

Linux names only the calling thread. Its process, and that one's descriptors, come from /proc.
"""

import errno
import itertools
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from litefs_django.conf import site_conf
from litefs_django.directories.file import File
from litefs_django.directories.tree import as_error, split
from litefs_django.litefs.sqlite_header import SQLITE_MAGIC

_SQLITE_FLAGS = os.O_RDWR | os.O_NOFOLLOW  # of a database (os_unix.c); mkstemp() adds O_EXCL
_EXIT_CODE_INDEX = 49  # among the fields of /proc/PID/stat after the program's name (proc_pid_stat(5))
_CAP_SYS_PTRACE = 1 << 19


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
        return self.process if thread == self.opener else _process_of(thread)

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
    """The handles of one mount, whose st_dev is `device`. The methods raise OSError."""

    def __init__(self, device: int, first_number: int) -> None:
        self._device = device
        self._numbers = itertools.count(first_number)
        self._handles: dict[int, Handle] = {}

    def __getitem__(self, number: int) -> Handle:
        try:
            return self._handles[number]
        except KeyError:  # a process that has died has opened it
            raise as_error(errno.ESTALE) from None

    def add(self, file: File, thread: int, flags: int, *, is_created: bool) -> Handle:
        has_changed = is_created or bool(flags & os.O_TRUNC)
        may_change = has_changed or flags & os.O_ACCMODE != os.O_RDONLY
        process = _process_of(thread) if may_change else None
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
        if not handle.flags & os.O_APPEND and _was_killed(thread):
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
        can_write = _can_write(thread, split(file.path)[1], self._device, file.number)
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
        f"DATABASES, with the ENGINE {site_conf.ENGINE}.",
    )
    file.raise_if_failed()


def _process_of(thread: int) -> int:
    """Return the id of a thread's process; 0 if it is hidden, as in another container."""
    return int(_read_fields(f"/proc/{thread}/status").get(b"Tgid", 0))


def _was_killed(thread: int) -> bool:
    """Return True if the thread closes its files because a signal has ended its process."""
    # A process gives up its memory before its files. If it has any, it may be in exec(), which closes files with a lock
    # that reading `stat` needs, too (Linux 6.1, fs/exec.c: begin_new_exec).
    if b"VmSize" in _read_fields(f"/proc/{thread}/status"):
        return False
    with suppress(OSError):
        _, _, fields = Path(f"/proc/{thread}/stat").read_bytes().rpartition(b")")
        return os.WIFSIGNALED(int(fields.split()[_EXIT_CODE_INDEX]))
    return False


def _can_write(thread: int, name: str, device: int, inode: int) -> bool:
    """Return True if the thread's process has a descriptor that can write this file, besides one that it is closing."""
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{thread}/fd"):
            with suppress(FileNotFoundError):  # another thread has closed it
                # A stat() of each file could hang.
                if os.readlink(f"/proc/{thread}/fd/{descriptor}").endswith((f"/{name}", f"/{name} (deleted)")):
                    fields = _read_fields(f"/proc/{thread}/fdinfo/{descriptor}")
                    is_writable = int(fields.get(b"flags", b"0"), 8) & os.O_ACCMODE != os.O_RDONLY
                    has_number = int(fields.get(b"ino", 0)) == inode  # Linux before 5.14 shows none
                    if is_writable and has_number and _device_of(int(fields[b"mnt_id"]), thread) == device:
                        return True
    return False


def _device_of(mount_id: int, thread: int) -> int | None:
    """Return the st_dev of a mount, by its id for that thread, which may have other mounts than this one."""
    with open(f"/proc/{thread}/mountinfo", "rb") as mounts:
        for line in mounts:
            number, _, device, _ = line.split(b" ", 3)
            if int(number) == mount_id:
                return os.makedev(*map(int, device.split(b":")))
    return None


def sees_other_users() -> bool:
    """Return True if `_was_killed` and `_can_write` also work for other users' processes (ptrace(2))."""
    return bool(int(_read_fields("/proc/self/status").get(b"CapEff", b"0"), 16) & _CAP_SYS_PTRACE)


def _read_fields(path: str) -> dict[bytes, bytes]:
    """Return the values of a file with lines like "Name: value"; nothing if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            lines = file.read().splitlines()
    except OSError:
        return {}
    return {name: value for name, _, value in (line.partition(b":") for line in lines)}
