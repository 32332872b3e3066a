"""Shared memory in which the primary's lease process publishes what other nodes have received. Commits wait for that.

The file is in RUN_PATH. It has these words (ipc/shared_words.py):

    0  format      FORMAT
    1  grant       number of the grant that the other words belong to; 0 if commits need not wait
    2  state       a State
    3  grant id    `outcomes.grant_id` of that grant
    4  refusing    time at which the state last became REFUSING (CLOCK_BOOTTIME, ns)
    5  database    `name_digest` of a database, or 0
    6  txid        other nodes have received its transactions up to this TXID
    7, 8 ...       the same for the next database
    last           number of a grant that ends with all transactions received, or 0; written by the supervisor

After the primary has lost the lease, the words remain until its next grant, because they are still true.
"""

import os
import time
from contextlib import suppress
from enum import IntEnum
from pathlib import Path

from litefs_django.ipc.futex import Futexes
from litefs_django.ipc.node_file import boottime_ns, name_digest
from litefs_django.ipc.shared_words import WORD_SIZE, map_words, private_words

NAME = "received"
FORMAT = 0x4C46_444A_0002_0052

_FORMAT, _GRANT, _STATE, _GRANT_ID, _REFUSING_SINCE, _FIRST = range(6)
_COMPLETE = -1  # the last word
_LAST_DATABASE = -3
MAX_DATABASES = 1022
_WORD_COUNT = _FIRST + 2 * MAX_DATABASES + 1


class State(IntEnum):
    """The condition for acknowledging a commit."""

    WAITING = 0  # other nodes have received it
    ALONE = 1  # none: only this node can be the primary
    REFUSING = 2  # cannot be met: there is no standby, and this node must not save alone


# The words on a node without the file. They have no slot for a database.
_NO_FILE = private_words(_FIRST + 1)
_NO_FILE[_STATE] = State.ALONE


def _find(words: memoryview, database: str) -> int | None:
    """Return the slot of a database's digest, or the first free one; None if there is none. Its TXID follows it."""
    digest = name_digest(database)
    for at in range(_FIRST, len(words) - 1, 2):
        if words[at] in (digest, 0):
            return at
    return None


class ReceivedFileWriter:
    """Create the file if necessary. Running applications have mapped it, so it is never replaced."""

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / NAME
        self._map()
        self._words[_FORMAT] = FORMAT

    def create_again(self) -> None:
        """Replace a file that was removed. It keeps the grant, so that commits still wait."""
        grant = self.grant
        grant_id = self._words[_GRANT_ID]
        self._map()
        self.begin(grant, grant_id)
        self._words[_FORMAT] = FORMAT

    def _map(self) -> None:
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            os.fchmod(descriptor, 0o644)
            os.ftruncate(descriptor, _WORD_COUNT * WORD_SIZE)
            # If the file system fills up later, a write to a hole of the mapped file would end in SIGBUS.
            with suppress(OSError):  # not all file systems can reserve space
                os.posix_fallocate(descriptor, 0, _WORD_COUNT * WORD_SIZE)
        finally:
            os.close(descriptor)
        self._words = map_words(self._path, _WORD_COUNT, is_writable=True)
        self._futexes = Futexes(self._words)

    @property
    def grant(self) -> int:
        """The number of the last grant, or 0 if commits need not wait."""
        return self._words[_GRANT]

    @property
    def state(self) -> State:
        return State(self._words[_STATE])

    def begin(self, grant: int, grant_id: int = 0) -> None:
        """Forget what was received before this grant, in which TXIDs can be lower."""
        self._words[_STATE] = State.WAITING
        self._words[_COMPLETE] = 0
        self._words[_GRANT_ID] = grant_id
        for at in range(_FIRST, len(self._words) - 1, 2):
            self._words[at + 1] = 0
        # Write the grant last, so that no reader sees it together with the TXIDs of the last one.
        self._words[_GRANT] = grant

    def set_complete(self, is_complete: bool) -> None:
        """Publish that other nodes have received all transactions, and that commits are blocked."""
        self._words[_COMPLETE] = self._words[_GRANT] if is_complete else 0

    def set_state(self, state: State) -> None:
        if state is State.REFUSING and self.state is not state:
            self._words[_REFUSING_SINCE] = boottime_ns()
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
        self._words = _NO_FILE
        self._futexes: Futexes | None = None
        if run_path is not None:
            with suppress(ValueError):  # the file is too short, which the check of the format reports
                self._words = map_words(run_path / NAME, _WORD_COUNT, is_writable=False)
            if self._words[_FORMAT] != FORMAT:
                raise OSError(f"{run_path / NAME} has an unknown format")
            self._futexes = Futexes(self._words)

    def grant(self) -> int:
        """Return the number of the current grant, or 0 if commits need not wait."""
        return self._words[_GRANT]

    def state(self) -> State:
        return State(self._words[_STATE])

    def grant_id(self) -> int:
        return self._words[_GRANT_ID]

    def seconds_refusing(self) -> float | None:
        """Return for how long the state has been REFUSING; None in any other state."""
        words = self._words
        return (boottime_ns() - words[_REFUSING_SINCE]) / 1e9 if words[_STATE] == State.REFUSING else None

    def has_slot(self, database: str) -> bool:
        """Return False if other databases fill the file, so that a commit to this one would wait forever."""
        words = self._words
        return not words[_GRANT] or not words[_LAST_DATABASE] or _find(words, database) is not None

    def has_received(self, database: str, txid: int) -> bool:
        """Return True if other nodes have received the database's transactions up to this TXID, or need not."""
        words = self._words
        if words[_STATE] == State.ALONE:
            return True
        at = _find(words, database)
        return at is not None and words[at + 1] >= txid

    def sleep(self, database: str, txid: int, seconds: float) -> None:
        """Sleep for less than a second, or until other nodes have received more. Return at once if they have `txid`."""
        at = _find(self._words, database)
        if at is None or self._futexes is None:
            time.sleep(seconds)
            return
        seen = self._words[at + 1]
        if seen < txid:
            self._futexes.wait(at + 1, seen, seconds)

    def is_complete(self, grant: int) -> bool:
        """Return True during and after a switchover that ends this grant, once other nodes have received everything."""
        return self._words[_COMPLETE] == grant
