"""File operations that replace nothing, and treat a symbolic link as a file."""

from __future__ import annotations

import ctypes
import hashlib
import os
import re
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

SQLITE_SUFFIXES = ("-journal", "-shm", "-wal")

_PARTIAL_COPY = ".litefs-partial-copy"
_SHARED_MOUNT = b" - fuse litefs_directory "  # with SOURCE of ipc/shared_mounts.py, which the .pyz lacks
_JOURNAL_NAME = re.compile(f"(?P<database>.*[^.])(?:{'|'.join(SQLITE_SUFFIXES)})")
# From renameat2(2), which Python does not provide.
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def is_plain(path: Path) -> bool:
    """Return True if no part of the path is a link."""
    return os.path.realpath(path) == str(path)


def walk(directory: Path, skipped: Collection[Path] = ()) -> Iterator[Path]:
    """Yield the files and links, a journal before its database. Raise OSError if a directory cannot be read."""
    if directory in skipped or not is_plain(directory) or not directory.is_dir():
        return
    for entry in sorted(os.scandir(directory), key=lambda entry: entry.name, reverse=True):
        if entry.is_dir(follow_symlinks=False):
            yield from walk(Path(entry), skipped)
        elif (entry.is_symlink() or entry.is_file()) and entry.name != _PARTIAL_COPY:
            yield Path(entry)


def digest(path: Path) -> str:
    """Return a hash of a file, the target of a link, or "" for anything else."""
    if path.is_symlink():
        return f"link to {os.readlink(path)}"
    if not path.is_file():
        return ""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def differ(first: Path, second: Path) -> bool:
    """Return True if both exist, with different contents."""
    both_exist = os.path.lexists(first) and os.path.lexists(second)
    return both_exist and not os.path.samestat(first.lstat(), second.lstat()) and digest(first) != digest(second)


def place(source: Path, target: Path) -> bool:
    """Make `target` a hard link to `source`, or else a copy. Return False if something different is in the way."""
    if not is_plain(target.parent):
        return False
    if match := _JOURNAL_NAME.fullmatch(source.name):
        # SQLite would apply a journal to any database beside it.
        database = match["database"]
        if differ(source.parent / database, target.parent / database):
            return False
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        return False
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:
        # The name is taken, or no hard link is possible, as between file systems.
        if os.path.lexists(target):
            return not differ(source, target)
        if _is_shared(target.parent):
            return _copy_to_shared(source, target)
        _copy(source, target)
    return True


def real_directory(base: Path, relative: Path) -> Path:
    """Resolve the links with which the owner moves a directory to another disk, but none in a shared directory."""
    current = base.resolve()
    for index, part in enumerate(relative.parts):
        if current.is_dir() and _is_shared(current):
            return current.joinpath(*relative.parts[index:])
        current = (current / part).resolve()
    return current


def _is_shared(directory: Path) -> bool:
    """Return True if the directory is on the mount of a shared directory."""
    device = directory.stat().st_dev
    with open("/proc/self/mountinfo", "rb") as mounts:
        # The third field is the device, as MAJOR:MINOR (proc(5)).
        devices = [line.split()[2].decode() for line in mounts if _SHARED_MOUNT in line]
    return f"{os.major(device)}:{os.minor(device)}" in devices


def _copy_to_shared(source: Path, target: Path) -> bool:
    """Like `place`, for a shared directory. That has no hard links, and shows others only complete files."""
    try:
        if source.is_symlink():
            target.symlink_to(os.readlink(source))
        else:
            with source.open("rb") as original, target.open("xb") as copy:
                shutil.copyfileobj(original, copy)
    except FileExistsError:  # another machine was quicker
        return not differ(source, target)
    return True


def _copy(source: Path, target: Path) -> None:
    """Copy a file. `target` appears only when the copy is complete and on the disk."""
    partial = target.with_name(_PARTIAL_COPY)
    partial.unlink(missing_ok=True)
    try:
        shutil.copy2(source, partial, follow_symlinks=False)
        if not partial.is_symlink():
            _sync(partial)
        # A rename would replace a file that has appeared meanwhile.
        os.link(partial, target, follow_symlinks=False)
    finally:
        partial.unlink(missing_ok=True)
    _sync(target.parent)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def exchange(first: Path, second: Path) -> bool:
    """Swap two paths atomically. Return False if that is not possible, as between file systems."""
    libc = ctypes.CDLL(None)
    result: int = libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE)
    return result == 0
