"""Copies of stored files on the disk, for code that needs a path. All processes of a user share them.

Each copy has its own directory, whose modification time is that of its last use. A directory whose name begins with a
dot is being written or removed.

Permissions keep the site from changing a copy, but they do not stop root. So a process of root looks for changed copies
before it uses or removes them. It keeps each of them, and logs an error.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import logging
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from django.conf import settings
from django.core.exceptions import SuspiciousFileOperation
from django.db.models import Max

from litefs_django._litefs.system.paths import exists, private_directory
from litefs_django.files.models import MediaFile
from litefs_django.files.storage import open_file

logger = logging.getLogger("litefs_django.files")

MAX_SIZE = 1 << 30  # bytes of all copies that are not in use
_MIN_SIZE = 1 << 20  # bytes that each copy counts for, which limits their number
_SPARE_SPACE = 200 << 20  # bytes that stay free for the databases
_IN_USE = 60.0  # seconds after its last use in which a copy counts as in use
_MAX_AGE = 3600.0  # seconds after its last use at which any copy is removed


def copy_of(file: MediaFile) -> Path:
    """Return a copy with the file's own name, which exists for a minute unless the file is deleted. Raise OSError."""
    path = _path_of(file)
    root = path.parent.parent
    with _locked(root):
        if exists(path) and not _has_root_changed(file):
            os.utime(path.parent)
            return path
    _keep_changed_copies(root)
    with _locked(root):
        _remove_unused(root, room=file.size)
    if shutil.disk_usage(root).free < file.size + _SPARE_SPACE:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(root))
    # Writing takes long, so it runs without the lock. If another process finishes first, its copy is used.
    partial_copy = Path(tempfile.mkdtemp(prefix=".", dir=root))
    try:
        _write(file, partial_copy / path.name)
        with _locked(root):
            if not exists(path):
                _remove(path.parent)  # a cleaner of /tmp may have emptied it
                partial_copy.rename(path.parent)
    finally:
        _remove(partial_copy)
    return path


def is_copy(path: str) -> bool:
    return path.startswith(f"{_root()}/")


def name_of(path: str) -> str | None:
    """Return the name of the upload whose copy has this path, or None if the upload is deleted.

    Raise SuspiciousFileOperation for a path that was derived from a copy's, such as that of a thumbnail beside it.
    """
    copy = Path(path)
    file_id = _file_id(copy.parent)
    file = None if file_id is None else MediaFile.objects.filter(pk=file_id).exclude(name=None).first()
    if file_id is None or (file and _path_of(file).name != copy.name):
        raise SuspiciousFileOperation(f"{path!r} is not the path of an upload. Use names, such as file.name, instead.")
    return file.name if file and _path_of(file) == copy else None


def remove_copy(file: MediaFile) -> None:
    directory = _path_of(file).parent
    if exists(directory):
        with _locked(directory.parent):
            _remove(directory)


def sweep() -> None:
    """Remove the copies of files that no longer exist. Call this outside of a transaction."""
    root = _root()
    if not exists(root):
        return
    _keep_changed_copies(root)
    with _locked(root):
        _remove_unused(root, room=0)
        directories = [path for path in root.iterdir() if not path.name.startswith(".")]
    if not directories:
        return
    # Read the highest key first. Otherwise, a file that is committed between both queries would look deleted.
    highest_id = MediaFile.objects.aggregate(id=Max("pk", default=0))["id"]
    current = {_path_of(file).parent for file in _files_of(directories) if file.name}
    with _locked(root):
        for directory in filter(exists, set(directories) - current):
            file_id = _file_id(directory)
            is_deleted = file_id is not None and file_id <= highest_id
            # The others may be in use: their transaction is not committed yet, or they belong to another site.
            if is_deleted or time.time() - directory.stat().st_mtime > _IN_USE:
                _remove(directory)


def _files_of(directories: Iterable[Path]) -> Iterable[MediaFile]:
    ids = [file_id for file_id in map(_file_id, directories) if file_id is not None]
    return MediaFile.objects.in_bulk(ids).values()


def _path_of(file: MediaFile) -> Path:
    version = _digest(f"{file.created.timestamp()} {file.name}")
    return _root() / f"{_site()}-{file.pk}-{version}" / PurePosixPath(file.name or "").name


def _file_id(directory: Path) -> int | None:
    """Return the primary key of a copy's file; None for a copy of another site, or one of format 5."""
    found = re.match(rf"{_site()}-([1-9][0-9]*)-", directory.name)
    return int(found[1]) if found else None


def _site() -> str:
    return _digest(str(getattr(settings, "LITEFS", {}).get("MOUNT_PATH")))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _write(file: MediaFile, path: Path) -> None:
    with open_file(file) as source, path.open("wb") as target:
        shutil.copyfileobj(source, target)
        target.flush()
        os.fsync(target.fileno())  # or a power cut could leave a copy with other content
    os.utime(path, (time.time(), file.created.timestamp()))
    path.chmod(0o400)
    path.parent.chmod(0o500)


def _root() -> Path:
    return Path(tempfile.gettempdir(), f"litefs-read-only-uploads-{os.geteuid()}")


def _has_root_changed(file: MediaFile) -> bool:
    """Return True if root has written, renamed or deleted the file's copy, or has put another file beside it."""
    path = _path_of(file)
    if os.geteuid() != 0 or not exists(path.parent):
        return False
    if os.listdir(path.parent) != [path.name]:
        return True
    status = path.lstat()
    created = file.created.timestamp()
    # Some file systems store only whole seconds.
    return status.st_size != file.size or status.st_mtime not in (created, int(created))


def _keep_changed_copies(root: Path) -> None:
    """Move each copy that root has changed to a directory that is never removed, and log an error."""
    if os.geteuid() != 0:
        return
    for file in _files_of(root.iterdir()):
        with _locked(root):
            if not file.name or not _has_root_changed(file):
                continue
            kept = tempfile.mkdtemp(prefix="litefs-changed-upload-")
            _path_of(file).parent.rename(kept)
        # Not under the lock: a log handler may use an upload.
        logger.error(
            "The read-only copy of the upload %r was changed as root, but the upload is unchanged. The copy is now in "
            "%s. Use the storage's save() and delete(), or run `litefs_deploy move-uploads`.",
            file.name,
            kept,
        )


@contextmanager
def _locked(root: Path) -> Iterator[None]:
    with private_directory(root) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _remove_unused(root: Path, room: int) -> None:
    """Remove the copies that were used longest ago, so that one of `room` bytes fits."""
    found = []
    total = room
    for directory in root.iterdir():
        with suppress(FileNotFoundError):  # a partial copy can be removed without the lock
            size = sum(path.stat().st_size for path in directory.iterdir())
            found.append((time.time() - directory.stat().st_mtime, max(size, _MIN_SIZE), directory))
    # The most recently used copies come first, so they get the space.
    for age, size, directory in sorted(found):
        total += size
        is_in_use = age <= _IN_USE or directory.name.startswith(".")
        if age > _MAX_AGE or (total > MAX_SIZE and not is_in_use):
            _remove(directory)


def _remove(directory: Path) -> None:
    with suppress(FileNotFoundError):
        directory.chmod(0o700)
        shutil.rmtree(directory)
