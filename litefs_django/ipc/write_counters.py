"""Shared memory in which the writers of a database report their progress and failures to the supervisor.

The file is in RUN_PATH. The holder of the writer lock or the commit lock writes it. Its words (shared_words.py) are the
fields of `WriteCounts`.
"""

import os
import struct
import threading
from pathlib import Path
from typing import NamedTuple

from litefs_django.ipc.shared_words import map_words, private_words, write_words

SUFFIX = ".writes"


class WriteCounts(NamedTuple):
    """The content of the file.

    - `transactions`, `statements`: numbers that grow with each write transaction, and with each of its statements
    - `thread`: the kernel's id of the thread that runs such a statement now, or 0
    - `failures`: writes that have failed because of LiteFS or the disk since the last change was committed
    - `generation`: that of the mount (node_file.py) at the last failure
    - `ignoring`: the generation in which LiteFS has ignored a commit, or 0
    """

    transactions: int = 0
    statements: int = 0
    thread: int = 0
    failures: int = 0
    generation: int = 0
    ignoring: int = 0


_WORD_COUNT = 6
_WORDS = struct.Struct(f"={_WORD_COUNT}Q")
_TRANSACTIONS, _STATEMENTS, _THREAD, _FAILURES, _GENERATION, _IGNORING = range(_WORD_COUNT)


def writes_path(run_path: Path, database: str) -> Path:
    return run_path / f"{database}{SUFFIX}"


def reset(path: Path) -> None:
    """Create the file, or set its words to 0."""
    write_words(path, private_words(_WORD_COUNT), 0o666)  # other users cannot enter RUN_PATH


def read(path: Path) -> WriteCounts:
    """Return the content. Raise OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        content = os.read(descriptor, _WORDS.size)
    finally:
        os.close(descriptor)
    return WriteCounts(*_WORDS.unpack(content.ljust(_WORDS.size, b"\0")))


class WriteCounters:
    """The writers' side. Without the file, as on a site's own LiteFS, the reports go nowhere."""

    def __init__(self, path: Path) -> None:
        try:
            # The supervisor may be just creating the file.
            if path.stat().st_size < _WORDS.size:
                os.truncate(path, _WORDS.size)
            self._words = map_words(path, _WORD_COUNT, is_writable=True)
        except FileNotFoundError, PermissionError, ValueError:  # ValueError: it has just been replaced
            self._words = private_words(_WORD_COUNT)

    def begin_statement(self) -> None:
        self._words[_STATEMENTS] += 1
        self._words[_THREAD] = threading.get_native_id()

    def end_statement(self) -> None:
        self._words[_THREAD] = 0

    def record_transaction(self, *, has_changed_rows: bool = False) -> None:
        """Record that a transaction has begun or was committed. One without changes does not need the disk."""
        self._words[_TRANSACTIONS] += 1
        if has_changed_rows:
            self._words[_FAILURES] = 0

    def record_failure(self, generation: int | None) -> None:
        self._words[_GENERATION] = max(0, generation or 0)
        self._words[_FAILURES] += 1

    def record_ignored_commit(self, generation: int | None) -> None:
        self.record_failure(generation)
        self._words[_IGNORING] = self._words[_GENERATION]

    def forget_ignored_commit(self) -> None:
        self._words[_IGNORING] = 0
        self._words[_FAILURES] = 0

    def has_ignored_commit(self, generation: int | None) -> bool:
        """True from `record_ignored_commit` until LiteFS restarts, or this node follows another primary."""
        return self._words[_IGNORING] == generation
