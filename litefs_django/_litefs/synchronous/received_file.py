"""Shared memory in which the primary's lease process publishes what other nodes have received. Commits wait for that.

The file is in RUN_PATH. It consists of aligned 64-bit words, which are read and written atomically:

    0  format      FORMAT
    1  grant       number of the grant that the other words belong to; 0 if commits need not wait
    2  state       a State
    3  database    `name_digest` of a database, or 0
    4  txid        other nodes have received its transactions up to this TXID
    5, 6 ...       the same for the next database
    last           number of a grant that ends with all transactions received, or 0; written by the supervisor

After the primary has lost the lease, the words remain until its next grant, because they are still true.
"""

from __future__ import annotations

import mmap
import os
import time
from enum import IntEnum
from pathlib import Path

from litefs_django._litefs.system.futex import Futexes
from litefs_django._litefs.system.node_file import name_digest

NAME = "received"
FORMAT = 0x4C46_444A_0001_0052

_FORMAT, _GRANT, _STATE, _FIRST = range(4)
_COMPLETE = -1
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
    for at in range(_FIRST, len(words) - 1, 2):
        if words[at] in (digest, 0):
            return at
    return None


class ReceivedFileWriter:
    """Create the file if necessary. Running applications have mapped it, so it is never replaced."""

    def __init__(self, run_path: Path) -> None:
        self._run_path = run_path
        self._map()
        self._words[_FORMAT] = FORMAT

    def create_again(self) -> None:
        """Replace a file that was removed. It keeps the grant, so that commits still wait."""
        grant = self.grant
        self._map()
        self.begin(grant)
        self._words[_FORMAT] = FORMAT

    def _map(self) -> None:
        descriptor = os.open(self._run_path / NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            os.fchmod(descriptor, 0o644)
            os.ftruncate(descriptor, _SIZE)
            mapping = mmap.mmap(descriptor, _SIZE)
            self._words = memoryview(mapping).cast("Q")
            self._futexes = Futexes(mapping)
        finally:
            os.close(descriptor)

    @property
    def grant(self) -> int:
        """The number of the last grant, or 0 if commits need not wait."""
        return self._words[_GRANT]

    @property
    def state(self) -> State:
        return State(self._words[_STATE])

    def begin(self, grant: int) -> None:
        """Forget what was received before this grant, in which TXIDs can be lower."""
        self._words[_STATE] = State.WAITING
        self._words[_COMPLETE] = 0
        for at in range(_FIRST, len(self._words) - 1, 2):
            self._words[at + 1] = 0
        # Write the grant last, so that no reader sees it together with the TXIDs of the last one.
        self._words[_GRANT] = grant

    def set_complete(self, is_complete: bool) -> None:
        """Publish that other nodes have received all transactions, and that commits are blocked."""
        self._words[_COMPLETE] = self._words[_GRANT] if is_complete else 0

    def set_state(self, state: State) -> None:
        self._words[_STATE] = state

    def set_received(self, database: str, txid: int) -> None:
        """Publish this TXID, unless a higher one has been published in this grant."""
        at = _find(self._words, database)
        if at is not None:
            self._words[at + 1] = max(self._words[at + 1], txid)
            self._words[at] = name_digest(database)
            self._futexes.wake(at + 1)


class ReceivedFile:
    """Read the file. One object is enough for a process and its forks.

    Raise OSError if the file is missing or unusable: ignoring that would skip the wait for the standby. Without
    `run_path`, for nodes that have no such file, commits need not wait.
    """

    def __init__(self, run_path: Path | None) -> None:
        self._words: memoryview | None = None
        if run_path is not None:
            with (run_path / NAME).open("rb") as file:
                if os.fstat(file.fileno()).st_size >= _SIZE:
                    mapping = mmap.mmap(file.fileno(), _SIZE, prot=mmap.PROT_READ)
                    self._words = memoryview(mapping).cast("Q")
                    self._futexes = Futexes(mapping)
            if self._words is None or self._words[_FORMAT] != FORMAT:
                raise OSError(f"{run_path / NAME} has an unknown format")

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

    def sleep(self, database: str, txid: int, seconds: float) -> None:
        """Sleep for less than a second, or until other nodes have received more. Return at once if they have `txid`."""
        words = self._words
        at = None if words is None else _find(words, database)
        if words is None or at is None:
            time.sleep(seconds)
            return
        seen = words[at + 1]
        if seen < txid:
            self._futexes.wait(at + 1, seen, seconds)

    def is_complete(self, grant: int) -> bool:
        """Return True during and after a switchover that ends this grant, once other nodes have received everything."""
        return self._words is not None and self._words[_COMPLETE] == grant
