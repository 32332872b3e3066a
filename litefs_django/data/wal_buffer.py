"""Passes a large transaction to LiteFS in few requests (db/backends/sqlite3/DESIGN.md, "Imports")."""

import os
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from litefs_django.data.progress import InterruptibleProgress
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.writing.wal_index import committed_frames
from litefs_django.litefs import wal

_CHUNK = 1 << 20  # bytes


class WalBuffer:
    """Lets SQLite write a connection's WAL frames to a temporary file in `directory`, and copies them to the mount.

    Create it while no other connection of this process has the database open. Otherwise it does nothing, because
    SQLite's descriptors look the same. `start` and `flush` raise the error that SQLite raises if it cannot write.
    """

    def __init__(self, connection: GuardedConnection, directory: Path, progress: InterruptibleProgress | None) -> None:
        self._connection = connection
        self._directory = directory
        self._progress = progress
        found = list(connection.database_file.find_descriptors("-wal", connection.role.device))
        self._descriptor = found[0] if len(found) == 1 else None  # SQLite's
        self._mounted: int | None = None  # the real WAL, while SQLite's descriptor refers to the temporary file

    @property
    def is_started(self) -> bool:
        return self._mounted is not None

    def start(self, *, has_written: bool = True) -> None:
        """Redirect the following frames, unless that is done. The transaction must hold SQLite's write lock.

        With `has_written=False`, the transaction has no frames yet, so only the committed ones are copied.
        """
        if self._descriptor is None or self._mounted is not None:
            return
        file = self._connection.database_file
        with (
            _as_write_error(),
            tempfile.TemporaryFile(dir=self._directory) as buffer,
            (file.settings.data_path / "dbs" / file.path.name / "wal").open("rb") as current,
        ):
            # SQLite also reads pages from the WAL. In a backup, it has written the first ones already.
            end = os.fstat(current.fileno()).st_size if has_written else self._committed_end()
            self._copy("Reading", current.fileno(), buffer.fileno(), offset=0, end=end)
            self._mounted = os.dup(self._descriptor)
            os.dup2(buffer.fileno(), self._descriptor, inheritable=False)

    def flush(self) -> None:
        """Write the frames to the mount, and end the redirection. The transaction must not commit before that."""
        if self._descriptor is None or self._mounted is None:
            return
        with _as_write_error():
            header = wal.read_header(self._descriptor)
            if header != wal.read_header(self._mounted):  # SQLite has begun a new log
                os.pwrite(self._mounted, header, 0)
                os.fsync(self._mounted)  # as SQLite does: after a power loss, it would apply a part of the old log
            end = os.fstat(self._descriptor).st_size
            self._copy("Writing", self._descriptor, self._mounted, offset=self._committed_end(), end=end)
            self.close()

    def close(self) -> None:
        """End the redirection. Unless `flush` has returned, the transaction must be rolled back."""
        if self._descriptor is not None and self._mounted is not None:
            os.dup2(self._mounted, self._descriptor, inheritable=False)
            mounted = self._mounted
            self._mounted = None
            with suppress(OSError):  # LiteFS has stopped
                os.close(mounted)

    def _committed_end(self) -> int:
        index = self._connection.transaction.wal_index.find_index()
        assert index is not None
        assert self._descriptor is not None
        return wal.end_of_frames(self._descriptor, committed_frames(index))

    def _copy(self, label: str, source: int, target: int, *, offset: int, end: int) -> None:
        while offset < end:
            data = os.pread(source, min(_CHUNK, end - offset), offset)
            if not data:
                break
            if self._progress is not None:
                self._progress.step(label, offset, end)
            offset += os.pwrite(target, data, offset)


@contextmanager
def _as_write_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        translated = sqlite3.OperationalError(f"disk I/O error ({error.strerror})")
        translated.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
        raise translated from error
