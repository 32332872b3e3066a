"""The commit locks of all databases. The supervisor holds them during a switchover and while LiteFS stops."""

import os
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from litefs_django.system.file_lock import (
    ADDED_DATABASES,
    FileLock,
    commit_lock_path,
    migration_lock_path,
    writer_lock_path,
)


class CommitLocks:
    """Blocks all commits on this machine while held. Creates the lock files of `databases`, and finds all others."""

    def __init__(self, run_path: Path, databases: Sequence[str]) -> None:
        self._run_path = run_path
        self._configured = (*databases, ADDED_DATABASES)
        self._commit_locks = {name: _create_locks(run_path, name) for name in self._configured}
        self._lock = threading.Lock()  # a switchover and a stop can overlap
        self._is_permanent = False

    def take(self, timeout: float, *, permanently: bool = False) -> list[str]:
        """Take all locks not yet held. Return the databases whose lock was not free within `timeout` seconds.

        After `permanently`, `release` does nothing. Raise OSError or RuntimeError, after trying all, if the process is
        out of file descriptors or threads.
        """
        deadline = time.monotonic() + timeout
        missing = []
        errors = []
        with self._lock:
            if permanently:
                self._is_permanent = True
            for name in self._names():
                try:
                    if not self._take_one(name, deadline):
                        missing.append(name)
                except (OSError, RuntimeError) as error:
                    errors.append(error)
        if errors:
            raise errors[0]
        return missing

    def _take_one(self, name: str, deadline: float) -> bool:
        if name not in self._commit_locks:
            self._commit_locks[name] = FileLock(commit_lock_path(self._run_path, name))
        commit_lock = self._commit_locks[name]
        if commit_lock.is_held:
            return True
        return commit_lock.acquire(max(0.0, deadline - time.monotonic()))

    def _names(self) -> Iterator[str]:
        """Yield all databases. The others are listed only after the caller has dealt with ADDED_DATABASES."""
        yield from self._configured
        # Without a Path for each file: the fence calls this every 10 ms while it blocks commits.
        suffix = commit_lock_path(self._run_path, "").name
        found = {file.removesuffix(suffix) for file in os.listdir(self._run_path) if file.endswith(suffix)}
        yield from sorted(found.difference(self._configured))

    def renew(self) -> bool:
        """Replace the lock files of all databases before LiteFS is restarted, except where this holds the commit lock.

        A statement that hangs on the old mount, for up to 10 s, keeps its locks but then blocks nobody. Return False,
        without any change, while `take` is waiting.
        """
        if not self._lock.acquire(blocking=False):
            return False
        try:
            for name in self._names():
                if name not in self._commit_locks or not self._commit_locks[name].is_held:
                    _replace_file(writer_lock_path(self._run_path, name))
                    _replace_file(commit_lock_path(self._run_path, name))
        finally:
            self._lock.release()
        return True

    def release(self) -> None:
        with self._lock:
            if self._is_permanent:
                return
            for name in list(self._commit_locks):
                self._commit_locks[name].release()
                if name not in self._configured:
                    self._commit_locks.pop(name).close()


def _replace_file(path: Path) -> None:
    new = path.with_name(f".{path.name}.{os.getpid()}")
    new.touch(mode=0o644)
    # The umask limits the mode that `touch` sets.
    new.chmod(0o644)
    new.rename(path)


def _create_locks(run_path: Path, database: str) -> FileLock:
    """Create the lock files of a database, readable for all users. Return its commit lock."""
    for path_of in (writer_lock_path, migration_lock_path, commit_lock_path):
        lock = FileLock(path_of(run_path, database))
        lock.path.chmod(0o644)
    return lock
