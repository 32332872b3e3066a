"""Keeps large transactions replicable after a part of them was rolled back.

When its cache is full, SQLite writes ("spills") changed pages to the WAL before COMMIT. If a part of the transaction is
rolled back, by ROLLBACK TO or because a statement fails, this has two side effects:

1. The cache still contains the pages that this part had added to the database. SQLite may spill them later, although
   they are beyond the database's end now (3.51.2, pager.c: pagerStress; COMMIT itself leaves them out, pagerWalFrames).
   LiteFS exits at the COMMIT, because a transaction file must not have such pages (v0.5.14, db.go: CommitWAL; ltx
   v0.3.14, encoder.go: EncodePage). So the database is extended before the COMMIT, by free pages that SQLite reuses.

2. SQLite before 3.50.2 writes wrong checksums into the WAL if that part has spilled a page twice (wal.c:
   sqlite3WalSavepointUndo does not reset iReCksum). LiteFS and SQLite's recovery ignore such a transaction and all
   later ones: they are acknowledged, but not replicated, and lost when LiteFS restarts. So these versions may not spill
   after a transaction's first SAVEPOINT. If a statement before it has failed after it had spilled, the COMMIT is
   refused.
"""

import os
import sqlite3
from array import array
from collections.abc import Callable
from contextlib import suppress
from time import thread_time
from typing import Protocol

from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex, committed_frames, read_salt
from litefs_django.litefs import wal

# KiB of changed pages that SQLite keeps in memory. Few transactions change more, and only they can have side effects.
_LIMIT = 65536
_SMALL_LIMIT = 4096
_NO_LIMIT = 2**31 - 1  # pages

_HAS_WRONG_CHECKSUMS = sqlite3.sqlite_version_info < (3, 50, 2)
_MIN_CPU_SECONDS = 0.05  # to spill a page twice, a statement has to spill all others in the cache in between

# The -shm file (sqlite.org/walformat.html) has blocks of 32 KB, each with the page numbers of 4096 frames of the WAL.
# In the first block, a header replaces the first 34 numbers.
_BLOCK_SIZE = 32768
_BLOCK_FRAMES = 4096
_HEADER_FRAMES = 34
_NUMBER_SIZE = 4  # bytes of a page number

_MAX_ROW_SIZE = 1 << 20  # bytes


class Buffer(Protocol):
    """Keeps spilled pages away from the mount until `flush` (data/wal_buffer.py)."""

    def flush(self) -> None: ...

    def close(self) -> None: ...


class SpillGuard:
    """Decides when a connection's transaction may spill, and prepares its COMMIT."""

    def __init__(self, connection: sqlite3.Connection, role: RoleTracker, wal_index: WalIndex) -> None:
        self._connection = connection
        self._role = role
        self._wal_index = wal_index
        # True if the transaction may no longer spill.
        self._is_forbidden = False
        # True if a part of the transaction was undone. Side effect 1 of the module's docstring is then possible.
        self.has_rolled_back = False
        # True if side effect 2 is possible.
        self._is_damaged = False
        self._buffer: Buffer | None = None

    def use_buffer(self, buffer: Buffer, *, spills_early: bool) -> None:
        """Take over a buffer for the current transaction. Spill early only if it never continues after an error."""
        self._buffer = buffer
        if spills_early:
            self._execute(f"PRAGMA main.cache_spill = -{_SMALL_LIMIT}")

    def close_buffer(self) -> None:
        if self._buffer is not None:
            self._buffer.close()
            self._buffer = None

    def limit(self) -> None:
        """Let SQLite spill when the changed pages need more than _LIMIT."""
        self._execute(f"PRAGMA main.cache_spill = -{_LIMIT}")

    def begin_savepoint(self) -> None:
        if _HAS_WRONG_CHECKSUMS:
            self._forbid()

    def run[T](self, statement: Callable[[], T]) -> T:
        """Run a statement inside a transaction, and record if it fails."""
        began = thread_time()
        try:
            return statement()
        except sqlite3.Error:
            # Assume damage until it is ruled out. A signal may have arrived during the statement, and Python runs its
            # handler at the next call. So no call may precede these three assignments.
            was_damaged = self._is_damaged
            self._is_damaged = _HAS_WRONG_CHECKSUMS
            self.has_rolled_back = True

            may_have_spilled = not self._is_forbidden and thread_time() - began >= _MIN_CPU_SECONDS
            is_at_risk = _HAS_WRONG_CHECKSUMS and may_have_spilled and self._connection.in_transaction
            if is_at_risk:
                self._flush()
            self._is_damaged = was_damaged or (is_at_risk and self._has_spilled())
            raise

    def prepare_commit(self) -> None:
        """Extend the database to the highest page that was spilled. Raise OperationalError if LiteFS cannot commit."""
        self._flush()
        if not self.has_rolled_back:
            return
        # The files of a LiteFS that has stopped cannot be read.
        self._role.check()
        if self._is_damaged:
            raise sqlite3.OperationalError(
                f"Cannot commit: a statement failed after it had changed more than {_LIMIT // 1024} MB, which SQLite "
                f"{sqlite3.sqlite_version} cannot undo on LiteFS. Run the statement in an atomic() block of its own, "
                "and catch the error outside of that block, or use SQLite 3.50.2 or later."
            )
        try:
            highest = self._highest_spilled_page()
            while highest > page_count(self._connection):
                # Extending is a write, too, and can spill further pages.
                extend(self._connection, highest)
                highest = self._highest_spilled_page()
            # FTS5 writes its index in the COMMIT, and SQLite could spill other pages then.
            self._forbid()
        except OSError as error:
            # Django rolls back only after a database error.
            raise sqlite3.OperationalError(f"Cannot commit: {error}") from error

    def end_transaction(self) -> None:
        must_reset = self._is_forbidden or self._buffer is not None
        self.close_buffer()
        if must_reset:
            # The site's authorizer can refuse the PRAGMA. The transaction has ended anyway.
            with suppress(sqlite3.Error):
                self.limit()
        self._is_forbidden = self.has_rolled_back = self._is_damaged = False

    def _flush(self) -> None:
        if self._buffer is not None:
            self._buffer.flush()

    def _forbid(self) -> None:
        """Let SQLite keep all changed pages in memory until the transaction ends."""
        if not self._is_forbidden:
            self._execute(f"PRAGMA main.cache_spill = {_NO_LIMIT}")
            self._is_forbidden = True

    def _execute(self, sql: str) -> None:
        sqlite3.Cursor(self._connection).execute(sql)

    def _spilled_pages(self, shm: int) -> array[int]:
        """Return the page numbers of the transaction's frames in the WAL, without those that were rolled back."""
        spilled = array("I")
        frame = committed_frames(shm) + _HEADER_FRAMES
        while True:
            block, index = divmod(frame, _BLOCK_FRAMES)
            offset = _BLOCK_SIZE * block + _NUMBER_SIZE * index
            pages = array("I", os.pread(shm, _NUMBER_SIZE * (_BLOCK_FRAMES - index), offset))
            # The number 0 ends the list. After a full block, the list continues in the next one.
            used = pages.index(0) if 0 in pages else len(pages)
            spilled += pages[:used]
            frame += used
            if not used or frame % _BLOCK_FRAMES:
                return spilled

    def _highest_spilled_page(self) -> int:
        shm = self._wal_index.find_index()
        # SQLite initialises a block of page numbers with its first frame. Before that, its content can be anything.
        if shm is None or not self._has_spilled():
            return 0
        return max(self._spilled_pages(shm), default=0)

    def _has_spilled(self) -> bool:
        """True if the WAL has frames after the last commit, even if they have been rolled back."""
        shm = self._wal_index.find_index()
        if shm is None:
            return False
        page_size = _read_pragma(self._connection, "main.page_size")
        with open(f"{self._role.database_file.path}-wal", "rb", buffering=0) as log:
            # SQLite writes the salt of some frames, and that of a new WAL into the -shm file, only at COMMIT.
            salts = read_salt(shm), wal.read_salt(log.fileno()), bytes(8)
            log.seek(wal.frame_offset(committed_frames(shm), page_size))
            frame = log.read(wal.FRAME_HEADER_SIZE)
        return len(frame) == wal.FRAME_HEADER_SIZE and frame[wal.FRAME_SALT] in salts


def extend(connection: sqlite3.Connection, pages: int) -> None:
    """Extend the database to at least this number of pages. The new pages are free."""
    if page_count(connection) >= pages:
        return
    execute = sqlite3.Cursor(connection).execute
    execute("CREATE TABLE IF NOT EXISTS main.litefs_padding (x)")
    page_size = _read_pragma(connection, "main.page_size")
    missing = pages - page_count(connection)
    while missing > 0:
        # SQLite fills the free pages before it adds new ones.
        free = _read_pragma(connection, "main.freelist_count")
        size = min((missing + free) * page_size, _MAX_ROW_SIZE)
        execute("INSERT INTO main.litefs_padding VALUES (zeroblob(?))", [size])
        missing = pages - page_count(connection)
    execute("DELETE FROM main.litefs_padding")
    # DROP fails while a cursor has rows to fetch. The next call then drops the empty table.
    with suppress(sqlite3.OperationalError):
        execute("DROP TABLE main.litefs_padding")


def page_count(connection: sqlite3.Connection, schema: str = "main") -> int:
    return _read_pragma(connection, f'"{schema}".page_count')


def _read_pragma(connection: sqlite3.Connection, name: str) -> int:
    # Keep the cursor out of variables. After a signal's exception, the traceback would keep it, and its read lock.
    (value,) = sqlite3.Cursor(connection).execute(f"PRAGMA {name}").fetchone()
    return int(value)
