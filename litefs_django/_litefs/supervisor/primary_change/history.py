"""The changes of the primary since litefs_run started, for the metrics and the alerts."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from litefs_django._litefs.health.supervisor_status import UnplannedChange
from litefs_django._litefs.supervisor.primary_change.decision import REASONS, Defect
from litefs_django._litefs.supervisor.processes.mount_watch import MountReport

_KEPT = 5  # unplanned changes
_DELAY = 1.0  # seconds after a change until LiteFS's log and the previous primary's notice have arrived
_PROBE_DELAY = 5.0  # seconds until this node, too, has found that the previous primary's server fails
_NOTICE_TIME = 45.0  # seconds until a notice expires


class PrimaryHistory:
    """Counts `changes` of the primary, and `seconds_without` one. Without Raft, `failing_servers` replaces notices."""

    def __init__(self, this_name: str, failing_servers: Callable[[], Collection[str]] | None = None) -> None:
        self.changes = 0
        self.seconds_without = 0.0
        self._this_name = this_name
        self._failing_servers = failing_servers
        self._delay = _PROBE_DELAY if failing_servers else _DELAY
        self._primary: str | None = None
        self._predecessor: str | None = None  # of this node, until the change is recorded
        now = time.monotonic()
        self._updated = now
        self._changed_at = now
        self._used_handoff = now  # each handoff explains only one change
        self._notices: dict[str, tuple[float, str]] = {}  # the time and the defect, by node
        self._unplanned: list[tuple[float, UnplannedChange]] = []

    @property
    def unplanned(self) -> list[UnplannedChange]:
        return [replace(change, age=time.monotonic() - at) for at, change in self._unplanned]

    def expect_change(self, primary: str, defect: str) -> None:
        """Note that this primary is about to leave its role; as planned if `defect` is ""."""
        self._notices[primary] = time.monotonic(), defect

    def update(self, report: MountReport, handoff_at: float = 0.0) -> None:
        """Count a change of the primary. Call this several times per second.

        `handoff_at` is when LiteFS last got the lease by a switchover.
        """
        now = time.monotonic()
        if not report.has_primary:
            self.seconds_without += now - self._updated
        self._updated = now
        primary = self._this_name if report.is_primary else report.primary
        # A replica that names itself as its primary tells nothing about the current one.
        is_consistent = report.is_primary or primary != self._this_name
        has_changed = is_consistent and primary not in (None, self._primary)
        if self._predecessor and (has_changed or now > self._changed_at + self._delay):
            is_handoff = handoff_at > max(self._used_handoff, now - _NOTICE_TIME)
            self._record(self._predecessor, is_handoff=is_handoff)
            self._predecessor = None
            self._used_handoff = handoff_at
        if has_changed:
            if self._primary is not None:
                self.changes += 1
            if report.is_primary:
                self._predecessor = self._primary
            elif self._primary is not None:
                self._notices.pop(self._primary, None)
            self._primary = primary
            self._changed_at = now

    def _take_notice(self, name: str) -> str | None:
        """Return the defect that a node has recently announced: "" for a planned stop, None without a notice."""
        notice = self._notices.pop(name, None)
        if notice is None:
            return None
        received_at, defect = notice
        return defect if received_at > self._changed_at - _NOTICE_TIME else None

    def _record(self, previous: str, *, is_handoff: bool) -> None:
        """Keep the change from `previous` to this node, unless it was planned."""
        defect = self._take_notice(previous)
        if is_handoff and self._failing_servers and previous in self._failing_servers():
            defect = REASONS[Defect.SERVER_FAILS]
        has_vanished = defect is None and not is_handoff
        if defect or has_vanished:
            change = UnplannedChange(id=secrets.token_hex(8), age=0.0, previous=previous, reason=defect or "")
            self._unplanned = [*self._unplanned, (self._changed_at, change)][-_KEPT:]
