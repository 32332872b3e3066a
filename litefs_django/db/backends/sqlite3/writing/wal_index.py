"""Corrects SQLite's WAL index, the -shm file (https://sqlite.org/walformat.html).

The WAL, or *log*, is a list of *frames*, each with one changed page. The index tells SQLite how many of them are
committed. LiteFS reads the log itself, so the two disagree if a writer dies before it has updated the index. LiteFS
also rewrites both files without SQLite. ../DESIGN.md describes each case.

`index` and `log` are file descriptors.
"""

import fcntl
import os
import re
import sqlite3
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.writing.write_locks import open_lock
from litefs_django.db.log import logger
from litefs_django.litefs import wal
from litefs_django.system.file_lock import writer_lock_path
from litefs_django.system.interrupts import run_with_cleanup
from litefs_django.system.waiting import wait_for

_HEADER = struct.Struct("=12I")  # the file has two copies; the last two words are a checksum
# Positions of words in the header.
_VERSION = 0
_COMMITS = 2
_PAGES = 5
_CHECKSUM = 10
_SALT = slice(32, 40)  # bytes of the header
_KNOWN_VERSION = 3007000  # since SQLite 3.7.0
_FRAMES = struct.Struct("=16xI76xI")  # the frames that are committed, and those that are copied into the database
_SIZES = struct.Struct("=14xHII")  # page size (1 for 65536), committed frames, pages of the database
_STATE = struct.Struct("=8xI4xI4x8s8s")  # the fields of IndexState
_READ_MARK = slice(104, 108)  # the first of four, each with the last frame that its readers see
_UNUSED_MARK = b"\xff" * 4
_WRITE_LOCK = 120  # a byte of the file
_RECOVERY_LOCK = 122
LOCK = struct.Struct("hhqqi4x")  # struct flock
_PAUSE = 0.01  # seconds between two checks of a lock

# The last log that `_prepare_log` has handled, by database. All connections of a process share one mapping.
_prepared_logs: dict[Path, object] = {}


class IndexState(NamedTuple):
    """The last commit that readers can see. `checksum` covers all frames of the WAL up to its end."""

    commits: int
    frames: int
    checksum: bytes
    salt: bytes


class WalIndex:
    """The WAL index of one connection, which must have read from the database. `device` is the mount's st_dev."""

    def __init__(self, database_file: DatabaseFile, device: int) -> None:
        self._database_file = database_file
        self._device = device
        self._index: int | None = None  # SQLite's own descriptor
        self._wal: int | None = None
        self._is_closed = False
        # The committed frames and the log's modification time at the last repair by `try_to_repair`.
        self._checked = (0, 0)
        # The number of commits at the last call of `_prepare_empty_log`. None once the log has frames again.
        self._prepared_at: int | None = None

    def close(self) -> None:
        """Call this before SQLite closes the connection."""
        self._is_closed = True
        self._index = None
        descriptor = self._wal
        self._wal = None
        if descriptor is not None:
            with suppress(OSError):  # LiteFS has stopped
                os.close(descriptor)

    def repair(self, timeout: float) -> None:
        """Make the index safe for the next write. Call this with the writer lock.

        The steps correct an old header, a file that LiteFS has cut, and a missing read mark. The last one adds the
        commit of a writer that died before it had updated the index.

        Wait up to `timeout` seconds for programs that write without that lock. Raise sqlite3.Error or OSError.
        """
        files = self._open()
        if files is None:
            return
        index, log = files
        content = _read(index, _READ_MARK.stop)
        frames, copied = _FRAMES.unpack_from(content)
        beginning = wal.read_beginning(log)

        if frames and not beginning:
            # The index counts frames, but the log is empty.
            was_outdated = self.discard_if_outdated()
            if was_outdated:
                # Any transaction makes SQLite rebuild the index.
                self._run_in_transaction(timeout, lambda connection: None)
                frames = copied = 0

        if frames:
            self._prepare_log(index, beginning)
        else:
            self._prepare_empty_log(index)

        if content[_READ_MARK] == _UNUSED_MARK:
            # A writer needs a mark, but SQLite cannot set one while LiteFS sends a copy. 0 is right for any reader.
            os.pwrite(index, bytes(4), _READ_MARK.start)

        # The usual case: the next write appends to the log, and nothing follows the last commit there.
        if frames > copied and not wal.has_frame_after(log, frames, beginning):
            return
        # Once all frames are copied, the next write begins a new log. If a program without the writer lock died while
        # this connection waits for it, LiteFS would not reject that write. So wait for such a program here.
        is_at_risk = frames == copied and _is_locked(index, _WRITE_LOCK)
        if not is_at_risk and not wal.has_commit_after(log, committed_frames(index)):
            return
        deadline = time.monotonic() + timeout
        self._run_in_transaction(timeout, partial(self._add_missing_commit, index, log, deadline))

    def _add_missing_commit(self, index: int, log: int, deadline: float, connection: sqlite3.Connection) -> None:
        """Make SQLite rebuild the index if it lacks a commit. `connection` must hold SQLite's write lock."""
        if not self.lacks_commit():
            return
        frames = committed_frames(index)
        is_same_log = read_salt(index) == wal.read_salt(log)
        _invalidate(index, deadline)
        connection.execute("ROLLBACK")
        # SQLite finds the index invalid at this read, and rebuilds it from the WAL.
        connection.execute("PRAGMA schema_version")
        # Nothing new is committed if the last page is missing, or the writer died before it began to overwrite the log.
        if is_same_log and committed_frames(index) > frames:
            logger.warning(
                "A process ended in the middle of a commit to database %r. Its transaction is committed now.",
                self._database_file.alias,
            )

    def _prepare_log(self, index: int, beginning: bytes) -> None:
        """Make a new log safe to write. At each change of the role, LiteFS empties the WAL and cuts the index."""
        identity = (os.getpid(), self._device, beginning)
        if _prepared_logs.get(self._database_file.path) != identity:
            _extend_to_mapping(index)
            _prepared_logs[self._database_file.path] = identity
        self._prepared_at = None

    def _prepare_empty_log(self, index: int) -> None:
        """Do the same for an empty log. It has no beginning to identify it, so the index's counter does that."""
        # Make Linux learn the log's new size now. If it did so during a write, it could zero the written bytes.
        os.stat(f"{self._database_file.path}-wal")
        commits = self.count_commits()
        if commits != self._prepared_at:
            _extend_to_mapping(index)
            self._prepared_at = commits

    def discard_if_outdated(self) -> bool:
        """Make SQLite rebuild an index that does not fit the files, and return True. Otherwise return False.

        If Linux writes the index back while LiteFS updates it, the old header can replace the new one.
        """
        index = self.find_index()
        if index is None:
            return False
        try:
            header = _read(index, _HEADER.size)
            # LiteFS changes the files first, and has the write lock until it has updated the header.
            if self._fits_files(header) or _is_locked(index, _WRITE_LOCK) or _read(index, _HEADER.size) != header:
                return False
            _invalidate(index, time.monotonic())
        except sqlite3.Error, OSError:  # LiteFS has stopped, or is exporting the database
            return False
        return True

    def _fits_files(self, header: bytes) -> bool:
        path = self._database_file.path
        page_size, frames, pages = _SIZES.unpack_from(header)
        if frames:
            return os.stat(f"{path}-wal").st_size > 0
        if not pages:
            # A new index does not have the database's size yet.
            return True
        if page_size == 1:
            # The largest page size does not fit into the field's 16 bits.
            page_size = 65536
        return bool(os.stat(path).st_size <= pages * page_size)

    def count_commits(self) -> int | None:
        """Return the index's counter of commits and of LiteFS's changes; None without WAL mode. Raise OSError."""
        index = self.find_index()
        return None if index is None else _read_header(index)[_COMMITS]

    def read_state(self) -> IndexState | None:
        """Return None if the header is changing or unreadable. Any thread can call this."""
        index = self._index
        if index is None:
            return None
        try:
            content = _read(index, 2 * _HEADER.size)
        except OSError:  # LiteFS has stopped
            return None
        # Check this after the read: if another thread has closed the connection, the descriptor may belong to another
        # file.
        if self._is_closed:
            return None
        header = content[: _HEADER.size]
        if header != content[_HEADER.size :] or _HEADER.unpack(header)[_VERSION] != _KNOWN_VERSION:
            return None
        return IndexState(*_STATE.unpack_from(header))

    def try_to_repair(self) -> None:
        """Do the same as `repair`, unless that has to wait or fails. The next writer repeats it."""
        with suppress(sqlite3.Error, OSError):
            self._repair_without_waiting()

    def _repair_without_waiting(self) -> None:
        files = self._open()
        if files is None:
            return
        index, log = files
        if not wal.has_frame_after(log, committed_frames(index)):
            return
        # The frames of a transaction that has not committed remain until the next write. Examine them only once.
        state = (committed_frames(index), os.fstat(log).st_mtime_ns)
        if state == self._checked:
            return
        has_run = self._run_if_writer_lock_is_free(lambda: self.repair(0))
        if has_run:
            self._checked = state

    def lacks_commit(self) -> bool:
        """Return True if the WAL has a commit that is not in the index. Raise OSError."""
        files = self._open()
        if files is None:
            return False
        index, log = files
        return wal.has_commit_after(log, committed_frames(index))

    def store_size(self) -> None:
        """Store the database's size if it is missing, unless another connection writes, whose commit stores it."""

        def store(index: int, connection: sqlite3.Connection) -> None:
            header = _read_header(index)
            if not header[_PAGES]:
                (header[_PAGES],) = connection.execute("PRAGMA page_count").fetchone()
                header[_CHECKSUM:] = wal.checksum(header[:_CHECKSUM])
                # SQLite reads the first copy first, so it must be the last to change.
                _write_header(index, header, copies=(1, 0))

        # The size only makes reads faster. Each step can fail if LiteFS has stopped, or the file is too short or too
        # new.
        with suppress(sqlite3.Error, OSError):
            index = self.find_index()
            if index is not None and not _read_header(index)[_PAGES]:
                self._run_if_writer_lock_is_free(lambda: self._run_in_transaction(0, partial(store, index)))

    def _run_if_writer_lock_is_free(self, work: Callable[[], None]) -> bool:
        return open_lock(self._database_file, writer_lock_path).run_if_free(work)

    def _run_in_transaction(self, timeout: float, work: Callable[[sqlite3.Connection], None]) -> None:
        """Call `work` with SQLite's lock for changes of the WAL index, also on a replica. LiteFS respects it."""
        connection = sqlite3.Connection(self._database_file.uri("rw"), uri=True, timeout=timeout, isolation_level=None)

        def run() -> None:
            connection.execute("BEGIN IMMEDIATE")
            work(connection)

        run_with_cleanup(connection.close, run)

    def find_index(self) -> int | None:
        """Return SQLite's descriptor of the -shm file, or None if the database is not in WAL mode."""
        if self._index is None and not self._is_closed:
            self._index = self._database_file.find_descriptor("-shm", self._device)
        return self._index

    def _open(self) -> tuple[int, int] | None:
        """Return descriptors of the index and the WAL; None if the database is not in WAL mode."""
        index = self.find_index()
        if index is None:
            return None
        if self._wal is None:
            file = self._database_file
            try:
                # The same file as on the mount, where each read would be a request to LiteFS.
                self._wal = os.open(file.settings.data_path / "dbs" / file.path.name / "wal", os.O_RDONLY)
            except PermissionError, FileNotFoundError:  # another user, or a container without DATA_PATH
                self._wal = os.open(f"{file.path}-wal", os.O_RDONLY)
        return index, self._wal


def _read(index: int, size: int) -> bytes:
    return os.pread(index, size, 0).ljust(size, b"\0")  # SQLite rebuilds an index that is too short


def _extend_to_mapping(index: int) -> None:
    """Extend the file to the size that this process has mapped. SQLite does not, and would get SIGBUS."""
    path = re.escape(os.readlink(b"/proc/self/fd/%d" % index))
    maps = Path("/proc/self/maps").read_bytes()
    # Each line is "START-END PERMISSIONS OFFSET DEVICE INODE PATH", with hexadecimal numbers (proc(5)).
    blocks = re.findall(rb"(?m)^(\w+)-(\w+) rw-s (\w+) .* %s$" % path, maps)
    size = max((int(offset, 16) + int(end, 16) - int(start, 16) for start, end, offset in blocks), default=0)
    if os.fstat(index).st_size < size:
        os.ftruncate(index, size)


def committed_frames(index: int) -> int:
    return int(_FRAMES.unpack(_read(index, _FRAMES.size))[0])


def read_salt(index: int) -> bytes:
    return _read(index, _SALT.stop)[_SALT]


def _read_header(index: int) -> list[int]:
    return list(_HEADER.unpack(_read(index, _HEADER.size)))


def _write_header(index: int, header: list[int], copies: tuple[int, ...]) -> None:
    """Overwrite these copies of the header that was read. Raise OperationalError if its format may be another one."""
    if header[_VERSION] != _KNOWN_VERSION:
        raise sqlite3.OperationalError(f"Cannot write: the WAL index has the unknown version {header[_VERSION]}.")
    for copy in copies:
        os.pwrite(index, _HEADER.pack(*header), copy * _HEADER.size)


def _invalidate(index: int, deadline: float) -> None:
    """Change the checksum of the header's first copy. Call this with SQLite's write lock."""
    # While LiteFS sends a snapshot, SQLite cannot rebuild the index: an invalid index would block all reads.
    is_free = wait_for(lambda: not _is_locked(index, _RECOVERY_LOCK), deadline - time.monotonic(), _PAUSE)
    if not is_free:
        raise sqlite3.OperationalError("database is locked")
    header = _read_header(index)
    # Compute the checksum anew. Flipping a stored bit would make it valid if another process has just done the same.
    header[_CHECKSUM] = wal.checksum(header[:_CHECKSUM])[0] ^ 1
    _write_header(index, header, copies=(0,))


def _is_locked(index: int, byte: int) -> bool:
    """Return True if another process, or LiteFS, has locked this byte."""
    found = fcntl.fcntl(index, fcntl.F_GETLK, LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0))
    return bool(LOCK.unpack(found)[0] != fcntl.F_UNLCK)
