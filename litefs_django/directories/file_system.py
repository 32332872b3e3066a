"""The calls that libfuse makes for a shared directory."""

from __future__ import annotations

import errno
import itertools
import logging
import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import mfusepy

from litefs_django import conf
from litefs_django.db.handed_out.upload_names import DELETED, marker
from litefs_django.directories import callers
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.namespace import Namespace, is_within
from litefs_django.directories.open_file import OpenFile
from litefs_django.directories.store import Store
from litefs_django.directories.tree import NEW_ROOT, Entry, as_error, split

logger = logging.getLogger("litefs_django.directories")

_NAME_MAX = 255  # bytes
_MARKS = f"/{DELETED}".removesuffix("/")  # a hidden directory with an empty file for each name that was used
_MAX_REMOVERS = 1000
_UTIME_NOW = (1 << 30) - 1
_UTIME_OMIT = (1 << 30) - 2
_SQLITE_HEADER = b"SQLite format 3\0"
_SQLITE_FLAGS = os.O_RDWR | os.O_NOFOLLOW  # of a database (os_unix.c); mkstemp() adds O_EXCL
_STATVFS = ("f_bsize", "f_frsize", "f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree", "f_favail")


@dataclass
class _Handle:
    """One open() of a file. A child process, or a copy of the descriptor, shares it."""

    file: OpenFile
    flags: int
    opener: int  # a thread
    process: int  # of `opener`, if it may write
    has_changed: bool  # True if the open() itself has created or truncated the file
    writers: dict[int, int] = field(default_factory=dict)  # the process of each thread that has changed the file
    used_at: float = 0.0


class FileSystem(mfusepy.Operations):  # type: ignore[misc]
    """libfuse calls these methods in many threads. A method that has a handle gets no path."""

    use_ns = True

    def __init__(self, store: Store, mount_path: Path, on_mounted: Callable[[], None]) -> None:
        self._store = store
        self._names = Namespace(store)
        self._mount_path = mount_path
        self._on_mounted = on_mounted
        self._numbers = itertools.count(1)
        self._handles: dict[int, _Handle] = {}
        self._listed: dict[int, str] = {}  # the path of each open directory
        self._removers: dict[int, tuple[str, int]] = {}  # by thread: the mark of its last removal, and the time

    def init_with_config(self, connection: Any, config: Any) -> None:
        # Other nodes change the files, so Linux must ask each time.
        config.entry_timeout = config.attr_timeout = config.negative_timeout = 0
        # Otherwise libfuse would rename an open file before it replaces it, and other nodes would see neither.
        config.hard_remove = config.nullpath_ok = True
        connection.enable_capability(mfusepy.FuseCapability.PARALLEL_DIROPS)
        connection.disable_capability(mfusepy.FuseCapability.READDIRPLUS)
        self._on_mounted()

    # Names

    def getattr(self, path: str | None, info: Any = None) -> dict[str, int]:
        entry = self._use(info).file.entry if info else self._get(_checked(path))
        return {
            "st_mode": entry.mode,
            "st_nlink": 1,
            "st_uid": os.getuid(),
            "st_gid": os.getgid(),
            "st_size": entry.size,
            "st_blksize": CHUNK_SIZE,
            "st_blocks": (entry.size + 511) // 512,
            "st_atime": entry.modified,
            "st_mtime": entry.modified,
            "st_ctime": entry.changed,
        }

    def _get(self, path: str) -> Entry:
        if path == _MARKS:
            return NEW_ROOT
        entry = self._find_mark(path[1:]) if split(path)[0] == _MARKS else self._names.find(path, _thread())
        if entry is None:
            raise as_error(errno.ENOENT)
        return entry

    def _find_mark(self, mark: str) -> Entry | None:
        """If the mark is for the caller's last removal, the entry has that removal's time, for SharedStorage."""
        path = f"/{mark}"
        self._store.catch_up(path)
        if not self._store.query(lambda tree: tree.has_mark(mark), path):
            return None
        own_mark, removed_at = self._removers.get(_thread(), ("", 0))
        return Entry(stat.S_IFREG, 0, removed_at if own_mark == mark else 0, 0, None)

    def _record_removal(self, path: str) -> None:
        if len(self._removers) > _MAX_REMOVERS:
            self._removers.clear()
        self._removers[_thread()] = (marker(path[1:]), time.time_ns())

    def access(self, path: str, wanted: int) -> None:
        if wanted:
            _check_access(self._get(_checked(path)), wanted)

    def opendir(self, path: str) -> int:
        number = next(self._numbers)
        self._listed[number] = _checked(path)
        return number

    def readdir(self, path: None, number: int) -> list[tuple[str, int, int]]:
        modes = {".": stat.S_IFDIR, "..": stat.S_IFDIR, **self._names.children(self._listed[number])}
        return [(name, mode, 0) for name, mode in modes.items()]

    def releasedir(self, path: None, number: int) -> None:
        del self._listed[number]

    def mkdir(self, path: str, mode: int) -> None:
        path = _checked_new(path)
        self._store.change("make_directory", path, stat.S_IMODE(mode), paths=[path])

    def rmdir(self, path: str) -> None:
        self._names.remove_directory(path)

    def unlink(self, path: str) -> None:
        self._names.remove_file(path)
        self._record_removal(path)

    def rename(self, old: str, new: str) -> None:
        self._names.rename(old, _checked_new(new))
        self._record_removal(old)
        for number, path in self._listed.copy().items():
            if is_within(path, old):
                self._listed[number] = new + path.removeprefix(old)

    def chmod(self, path: str, mode: int) -> None:
        path = _checked(path)
        if stat.S_IMODE(self._get(path).mode) != stat.S_IMODE(mode):  # Django sets the mode of each upload
            self._names.set_attributes(path, permissions=stat.S_IMODE(mode))

    def chown(self, path: str, user: int, group: int) -> None:
        if user not in (-1, os.getuid()) or group not in (-1, os.getgid()):
            raise as_error(errno.EPERM)

    def utimens(self, path: str | None, times: tuple[int, int] | None = None) -> None:
        modified = times[1] if times else _UTIME_NOW
        # Only ftruncate() passes no path, and it has set the time already.
        if path is not None and modified != _UTIME_OMIT:
            self._names.set_attributes(_checked(path), modified=time.time_ns() if modified == _UTIME_NOW else modified)

    def link(self, *arguments: object) -> None:
        raise as_error(errno.EPERM)  # as on other file systems without links

    symlink = mknod = link

    def statfs(self, path: str) -> dict[str, int]:
        disk = os.statvfs(conf.get_settings().data_path)
        return {"f_namemax": _NAME_MAX, **{name: getattr(disk, name) for name in _STATVFS}}

    # Files

    def create(self, path: str, mode: int, info: Any) -> None:
        self._refuse_journal(_checked_new(path))
        info.fh = self._open(path, info.flags, mode)

    def open(self, path: str, info: Any) -> None:
        info.fh = self._open(path, info.flags)

    def _open(self, path: str, flags: int, mode: int | None = None) -> int:
        thread = _thread()
        wanted = {os.O_RDONLY: os.R_OK, os.O_WRONLY: os.W_OK}.get(flags & os.O_ACCMODE, os.R_OK | os.W_OK)
        has_changed = bool(flags & os.O_TRUNC) or mode is not None
        process = callers.process_of(thread) if wanted & os.W_OK or has_changed else -1
        number = next(self._numbers)
        file = self._names.open(path, thread, flags, mode)
        try:
            if mode is None:
                _check_access(file.entry, wanted)
            # The handle comes first. Without it, a late `release` of another would save the truncated file.
            self._handles[number] = _Handle(file, flags, thread, process, has_changed)
            if flags & os.O_TRUNC:
                file.truncate(0)
        except BaseException:
            self._handles.pop(number, None)
            self._names.release(file, thread)
            raise
        return number

    def _use(self, info: Any) -> _Handle:
        handle = self._handles[info.fh]
        handle.file.check()
        handle.used_at = time.monotonic()
        return handle

    def _use_for_writing(self, info: Any) -> _Handle:
        handle = self._use(info)
        thread = _thread()
        if thread not in handle.writers:
            handle.writers[thread] = handle.process if thread == handle.opener else callers.process_of(thread)
        return handle

    def read(self, path: None, size: int, offset: int, info: Any) -> bytes:
        return self._use(info).file.read(offset, size)

    def write(self, path: None, data: bytes, offset: int, info: Any) -> int:
        handle = self._use_for_writing(info)
        is_opened_by_sqlite = handle.flags & (_SQLITE_FLAGS | os.O_EXCL | os.O_TRUNC) == _SQLITE_FLAGS
        if is_opened_by_sqlite and offset == 0 and data.startswith(_SQLITE_HEADER):
            self._refuse_database(handle.file)
        # Not the handle's flags: Linux writes a memory map through any handle, also one that appends.
        handle.file.write(data, None if info.flags & os.O_APPEND else offset)
        return len(data)

    def truncate(self, path: str | None, size: int, info: Any = None) -> None:
        if info:
            self._use_for_writing(info).file.truncate(size)
            return
        handle = self._handles.pop(self._open(_checked(path), os.O_WRONLY))
        try:
            handle.file.truncate(size)
            handle.file.save()
        finally:
            self._names.release(handle.file, handle.opener)

    def fsync(self, path: None, is_only_data: int, info: Any) -> None:
        self._use(info).file.save()

    def flush(self, path: None, info: Any) -> None:
        """Linux calls this for each close(), also of a copy of the descriptor that was never used."""
        handle = self._handles[info.fh]
        file = handle.file
        if handle.process == -1:
            # A read that was running when the old content was given up may have ended early.
            if file.error and file.outdated_at is not None and handle.used_at > file.outdated_at:
                file.check()
            return
        if not file.is_changed and not file.error:
            return
        thread = _thread()
        process = handle.process if thread == handle.opener else callers.process_of(thread)
        if process in handle.writers.values() or self._is_last_close(handle, thread, process):
            if not handle.flags & os.O_APPEND and callers.was_killed(thread):
                file.fail(errno.ECANCELED)
            file.save()

    def _is_last_close(self, handle: _Handle, thread: int, process: int) -> bool:
        """A shell opens a file, copies the descriptor, and closes the original before anything is written."""
        if process != handle.process or not (handle.has_changed or handle.writers):
            return False
        handles = sum(each.file is handle.file and each.process == process for each in self._handles.copy().values())
        return callers.count_writable(thread, f"{self._mount_path}{handle.file.path}") < handles

    def release(self, path: None, info: Any) -> None:
        handle = self._handles.pop(info.fh)
        file = handle.file
        try:
            # A memory map can be written after the last close().
            if handle.process != -1 and file.is_changed and not file.error and self._is_last_writer(file):
                file.save()
        except OSError as error:
            logger.error("%r was not saved: %s", file.path, error.strerror)
        finally:
            self._names.release(file, handle.opener)

    def _is_last_writer(self, file: OpenFile) -> bool:
        return not any(each.file is file and each.process != -1 for each in self._handles.copy().values())

    def _refuse_journal(self, path: str) -> None:
        database, _, suffix = path.rpartition("-")
        if suffix in ("journal", "wal", "shm"):
            for handle in self._handles.copy().values():
                if handle.file.path == database and handle.flags & os.O_NOFOLLOW:
                    self._refuse_database(handle.file)

    def _refuse_database(self, file: OpenFile) -> None:
        logger.error(
            "SQLite cannot write to %r, because the nodes share only whole files, and no locks. Add the database to "
            "DATABASES, with the ENGINE %s.",
            f"{self._mount_path}{file.path}",
            conf.ENGINE,
        )
        file.fail(errno.EPERM)
        file.check()


def _thread() -> int:
    return int(mfusepy.fuse_get_context()[2])


def _checked(path: str | None) -> str:
    """Return the path as `Tree` spells it. Raise OSError if no file can have it."""
    if path is None:  # the file is removed
        raise as_error(errno.ENOENT)
    name = split(path)[1]
    if len(os.fsencode(name)) > _NAME_MAX:
        raise as_error(errno.ENAMETOOLONG)
    try:
        name.encode()
    except UnicodeEncodeError:
        raise as_error(errno.EILSEQ) from None
    return path.removesuffix("/")


def _checked_new(path: str) -> str:
    if _MARKS in (path, split(path)[0]):
        raise as_error(errno.EPERM)
    return _checked(path)


def _check_access(entry: Entry, wanted: int) -> None:
    """All callers count as the owner, who is the user of litefs_run."""
    allowed = (entry.mode & stat.S_IRWXU) >> 6
    if mfusepy.fuse_get_context()[0] == 0:
        may_execute = entry.is_directory or entry.mode & 0o111
        allowed = os.R_OK | os.W_OK | (os.X_OK if may_execute else 0)
    if wanted & ~allowed:
        raise as_error(errno.EACCES)
