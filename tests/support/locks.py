"""The writer lock and the commit lock of a connection's database, seen from another holder."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from litefs_django.db.backends.sqlite3.base import DatabaseWrapper
from litefs_django.system.file_lock import FileLock, commit_lock_path, writer_lock_path
from litefs_django.system.waiting import wait_for
from tests.support.machine import wait_until


@contextmanager
def held(*paths: Path) -> Iterator[None]:
    """Hold these locks during the block."""
    with ExitStack() as stack:
        for path in paths:
            lock = stack.enter_context(closing(FileLock(path)))
            assert lock.acquire(30)
        yield


def writer_lock(connection: DatabaseWrapper) -> Path:
    return writer_lock_path(connection.database_file.settings.run_path, connection.database_file.path.name)


def commit_lock(connection: DatabaseWrapper) -> Path:
    return commit_lock_path(connection.database_file.settings.run_path, connection.database_file.path.name)


def is_free(path: Path) -> bool:
    """The supervisor and the watcher take a free lock for a moment, so one attempt may fail."""
    with closing(FileLock(path)) as lock:
        return wait_for(lambda: lock.acquire(0), 0.5, pause=0.01)


def assert_free(connection: DatabaseWrapper) -> None:
    """Wait until the locks are free. A writer that timed out may briefly get the lock once more."""
    for lock in (writer_lock, commit_lock):
        wait_until(lambda: is_free(lock(connection)), f"the {lock.__name__} is free", timeout=5)  # noqa: B023
