"""Restores the files of RUN_PATH, which a cleaner of old files or an admin can remove while the node runs."""

import logging
import os
import stat
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from litefs_django.backup import status_file
from litefs_django.conf.directories import owner_problem
from litefs_django.health.rules import Problem, Rule
from litefs_django.system.errors import SupervisorError

logger = logging.getLogger(__name__)

_MAX_SIZE = 1 << 20  # bytes; the node's own files are smaller
# How long the files are checked after their directory has changed. A quick second change may leave the same mtime.
_SEARCH_TIME = 2.0  # seconds


@dataclass(frozen=True, slots=True)
class _Copy:
    """A file or a directory, as it was at the start."""

    status: os.stat_result
    content: bytes = b""


@dataclass(slots=True)
class _InUse:
    """A socket or shared memory. Processes keep using the old `inode`, so a replaced file counts as removed."""

    create: Callable[[], None]
    inode: int | None


class RunFiles:
    """Keeps a copy of the files that RUN_PATH contains when this object is created.

    Sockets and shared memory cannot be copied. `in_use` has a function for each of them, by name, that creates it again
    and restarts the processes that use it.
    """

    def __init__(self, run_path: Path, in_use: Mapping[str, Callable[[], None]]) -> None:
        self._run_path = run_path
        self._error = ""  # of the last `restore`
        self._in_use = {run_path / name: _InUse(create, _inode(run_path / name)) for name, create in in_use.items()}
        self._copies: dict[Path, _Copy] = {}  # each directory before its files
        for path in (run_path, *run_path.glob("[!.]*")):
            # A file that vanishes or cannot be read is not the node's own.
            with suppress(FileNotFoundError, PermissionError):
                self._keep_copy(path)
        # The backup process writes this file again.
        self._copies.pop(run_path / status_file.NAME, None)
        self._version: tuple[int, int] | None = None  # of the directory, at the last call
        self._changed_at = 0.0  # when it last differed
        self._is_settled = False  # a search has succeeded at least _SEARCH_TIME after that

    def _keep_copy(self, path: Path) -> None:
        found = path.stat()
        if stat.S_ISDIR(found.st_mode):
            self._copies[path] = _Copy(found)
        elif stat.S_ISREG(found.st_mode) and found.st_size < _MAX_SIZE and path not in self._in_use:
            self._copies[path] = _Copy(found, path.read_bytes())

    def add_in_use(self, path: Path, create: Callable[[], None]) -> None:
        self._in_use[path] = _InUse(create, _inode(path))

    def restore(self) -> None:
        """Create what is missing; the next call retries after an error. Raise SupervisorError if RUN_PATH is unsafe."""
        previous = self._error
        try:
            self._restore()
        except OSError as error:
            self._error = f"Files in {self._run_path} are missing, and cannot be created ({error.strerror})."
            if self._error != previous:
                logger.error(self._error)
        else:
            self._error = ""

    def problems(self) -> list[Problem]:
        """Return the error of `restore` with its fix, for the status."""
        error = self._error
        hint = "Create RUN_PATH for the user of litefs_run, or free some space there."
        return [Rule.NODE_FAULT.problem(error, fix=hint)] if error else []

    def _restore(self) -> None:
        # Removing or replacing a file changes its directory, so most calls need not look at the files.
        version = _version(self._run_path)
        now = time.monotonic()
        if version != self._version:
            self._version = version
            self._changed_at = now
            self._is_settled = False
        if not self._is_settled:
            self._create_missing()
            self._is_settled = now > self._changed_at + _SEARCH_TIME

    def _create_missing(self) -> None:
        for path, copy in self._copies.items():
            if not os.path.lexists(path):
                self._check_owner()
                with suppress(FileExistsError):  # a writer has created its lock again
                    _create(path, copy)
                _log_removal(path)
        for path, file in self._in_use.items():
            if _inode(path) != file.inode:
                self._check_owner()
                file.create()
                _log_removal(path)
                file.inode = _inode(path)

    def _check_owner(self) -> None:
        """Refuse a directory that another user has created in place of the removed one: LiteFS would run its files."""
        if problem := owner_problem(self._run_path):
            raise SupervisorError(f'LITEFS["RUN_PATH"] {self._run_path} {problem}.')


def _version(directory: Path) -> tuple[int, int] | None:
    """Return a value that changes when a file in this directory is removed or replaced."""
    try:
        status = os.stat(directory)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_ctime_ns


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _create(path: Path, copy: _Copy) -> None:
    """Create the file or the directory. It stays private until it is complete."""
    if stat.S_ISDIR(copy.status.st_mode):
        path.mkdir(0o700, parents=True)
        with suppress(PermissionError):
            os.chown(path, -1, copy.status.st_gid)
    else:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with open(descriptor, "wb") as file:
                file.write(copy.content)
        except OSError:
            path.unlink()
            raise
    path.chmod(stat.S_IMODE(copy.status.st_mode))


def _log_removal(path: Path) -> None:
    logger.warning("%s was removed, creating it again. Exclude RUN_PATH from programs that delete files", path)
