"""Shared memory in which LiteFS's side and this machine's readers agree on when new reads wait.

The file is in RUN_PATH. Unlike the node file, the application writes it, too. It has these words (shared_words.py):

    0  urgent since      the cluster's writes have been waiting for this node's LiteFS since then; 0 if they do not
    1  wanted until      a request to LiteFS needs its lock until then, at most
    2  futile until      until then, a pause would not help LiteFS: a long read is running, or LiteFS is busy

Times are CLOCK_BOOTTIME in ns. replication/DESIGN.md explains the rule.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from litefs_django.ipc import node_file
from litefs_django.ipc.shared_words import map_words, private_words, write_words

NAME = "readers"
# Seconds. New reads wait for shorter ones to end. Longer ones are not waited for, but may be canceled.
LONG_READ = 1.5

_WORD_COUNT = 3
_URGENT_SINCE, _WANTED_UNTIL, _FUTILE_UNTIL = range(_WORD_COUNT)


def reset(run_path: Path) -> None:
    """Create the file, or set its words to 0."""
    write_words(run_path / NAME, private_words(_WORD_COUNT), 0o666)  # other users cannot enter RUN_PATH


class ReadersFile:
    """The mapped file. Without litefs_run there is none, and the words are private."""

    def __init__(self, run_path: Path) -> None:
        try:
            self._words = map_words(run_path / NAME, _WORD_COUNT, is_writable=True)
        except FileNotFoundError, PermissionError, ValueError:  # ValueError: the file is just being created
            self._words = private_words(_WORD_COUNT)

    @property
    def urgent_since(self) -> int:
        return self._words[_URGENT_SINCE]

    def set_urgent(self, is_urgent: bool) -> None:
        if not is_urgent:
            self._words[_URGENT_SINCE] = 0
        elif not self.urgent_since:
            self._words[_URGENT_SINCE] = node_file.boottime_ns()

    def seconds_urgent(self) -> float:
        """Return how long the cluster's writes have been waiting for this node's LiteFS; 0.0 if they do not."""
        since = self.urgent_since
        return (node_file.boottime_ns() - since) / 1e9 if since else 0.0

    def is_lock_wanted(self) -> bool:
        until = self._words[_WANTED_UNTIL]
        return until != 0 and node_file.boottime_ns() < until

    @contextmanager
    def wanting_lock(self, seconds: float) -> Iterator[None]:
        """Make new reads wait during the block, for at most `seconds`. That also holds if this process dies."""
        self._words[_WANTED_UNTIL] = _after(seconds)
        try:
            yield
        finally:
            self._words[_WANTED_UNTIL] = 0

    @property
    def futile_until(self) -> int:
        return self._words[_FUTILE_UNTIL]

    def report_futile_pause(self, seconds: float) -> None:
        """Mark pauses as futile for this many seconds, so that readers do not wait for long."""
        self._words[_FUTILE_UNTIL] = max(self.futile_until, _after(seconds))


def _after(seconds: float) -> int:
    return node_file.boottime_ns() + int(seconds * 1e9)
