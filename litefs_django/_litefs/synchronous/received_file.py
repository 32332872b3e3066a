"""Shared memory in which the primary's lease process publishes what other nodes have received. Commits wait for that.

The file is in RUN_PATH. It consists of aligned 64-bit words, which are read and written atomically:

    0  format      FORMAT; readers ignore a file with any other
    1  grant       number of the grant that the other words belong to; 0 if commits need not wait
    2  state       a State
    3  database    `name_digest` of a database, or 0
    4  txid        other nodes have received its transactions up to this TXID
    5, 6 ...       the same for the next database

After the primary has lost the lease, the words remain until its next grant, because they are still true.
"""

from __future__ import annotations

import mmap
import os
from enum import IntEnum
from functools import lru_cache
from pathlib import Path

from litefs_django._litefs.node_file import name_digest

NAME = "received"
FORMAT = 0x4C46_444A_0001_0052

_FORMAT, _GRANT, _STATE, _FIRST = range(4)
_DATABASES = 1022  # more than a cluster of LiteFS can have
_SIZE = 8 * (_FIRST + 1 + 2 * _DATABASES)


class State(IntEnum):
    """The condition for acknowledging a commit."""

    WAITING = 0  # other nodes have received it
    ALONE = 1  # none: only this node can be the primary
    REFUSING = 2  # cannot be met: there is no other node, and SYNCHRONOUS_MODE is "strict"


def _find(words: memoryview, database: str) -> int | None:
    """Return the place of a database's digest, or the first free one; None if there is none."""
    digest = name_digest(database)
    return next((at for at in range(_FIRST, len(words) - 1, 2) if words[at] in (digest, 0)), None)


class ReceivedFileWriter:
    """Create the file if necessary. Running applications have mapped it, so it is never replaced."""

    def __init__(self, run_path: Path) -> None:
        descriptor = os.open(run_path / NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            os.fchmod(descriptor, 0o644)
            os.ftruncate(descriptor, _SIZE)
            self._words = memoryview(mmap.mmap(descriptor, _SIZE)).cast("Q")
        finally:
            os.close(descriptor)
        self._words[_FORMAT] = FORMAT

    def begin(self, grant: int) -> None:
        """Forget what was received before this grant, in which TXIDs can be lower."""
        self._words[_STATE] = State.WAITING
        for at in range(_FIRST, len(self._words) - 1, 2):
            self._words[at + 1] = 0
        self._words[_GRANT] = grant

    def set_state(self, state: State) -> None:
        self._words[_STATE] = state

    def set_received(self, database: str, txid: int) -> None:
        """Publish this TXID, unless a higher one has been published in this grant."""
        if (at := _find(self._words, database)) is not None:
            self._words[at + 1] = max(self._words[at + 1], txid)
            self._words[at] = name_digest(database)


class ReceivedFile:
    """Read the file. One object is enough for a process and its forks.

    Raise OSError if the file exists, but cannot be opened. Ignoring that would skip the wait for the standby.
    """

    def __init__(self, run_path: Path) -> None:
        self._words: memoryview | None = None
        try:
            with (run_path / NAME).open("rb") as file:
                words = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).cast("Q")
        except (FileNotFoundError, ValueError, TypeError):
            return  # no Raft, or an older release of litefs_run
        if words[_FORMAT] == FORMAT:
            self._words = words

    def grant(self) -> int:
        """Return the number of the current grant, or 0 if commits need not wait."""
        return 0 if self._words is None else self._words[_GRANT]

    def state(self) -> State:
        return State.ALONE if self._words is None else State(self._words[_STATE])

    def has_received(self, database: str, txid: int) -> bool:
        """Return True if other nodes have received the database's transactions up to this TXID, or need not."""
        words = self._words
        if words is None or words[_STATE] == State.ALONE:
            return True
        at = _find(words, database)
        return at is not None and words[at + 1] >= txid


@lru_cache(maxsize=16)
def open_received_file(run_path: Path, generation: int | None) -> ReceivedFile:
    """Return the file as it was when this generation of the mount began (node_file.py)."""
    return ReceivedFile(run_path)
