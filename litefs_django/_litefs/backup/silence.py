"""Finds out if the owner of a backup has ended, by watching its mark (DESIGN.md, rule 3)."""

from __future__ import annotations

import time

from litefs_django._litefs.backup.node_record import NodeRecord
from litefs_django._litefs.backup.records import SILENCE, Mark

_HANDOVER = 15.0  # seconds in which a former owner that is stopping may still write its mark
_STEP = 5.0  # seconds between two records of the silence
_LEAST_WATCH = 10.0  # seconds after a restart, in which an owner can repeat a heartbeat that has failed


class SilenceWatch:
    """An old mark proves little: the storage may have been away, and the clocks may differ.

    The node adds up its time watching the same mark, so that frequent restarts do not stop the backup.
    """

    def __init__(self, mark: Mark, record: NodeRecord) -> None:
        self._mark = mark
        self._record = record
        self._began = time.monotonic()
        self._changed_at = self._began
        if record.memory.watched == _identity(mark):
            self._changed_at -= record.memory.silence

    def update(self, mark: Mark) -> None:
        now = time.monotonic()
        if mark != self._mark:
            self._mark = mark
            self._changed_at = now
        silence = (now - self._changed_at) // _STEP * _STEP
        self._record.remember(watched=_identity(mark), silence=min(silence, SILENCE - _LEAST_WATCH))

    @property
    def is_running(self) -> bool:
        return self._changed_at > self._began + _HANDOVER

    @property
    def has_ended(self) -> bool:
        return time.monotonic() >= self._changed_at + SILENCE


def _identity(mark: Mark) -> str:
    return f"{mark.token} {mark.written_at}"
