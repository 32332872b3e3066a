"""The changes of the primary since litefs_run started, for the metrics and the alerts."""

import secrets
import time
from dataclasses import dataclass, replace

from litefs_django.health.supervisor_status import UnplannedChange
from litefs_django.supervisor.processes.mount_watch import MountReport

_KEPT = 5  # unplanned changes
_DELAY = 1.0  # seconds after a change until LiteFS's log and the previous primary's notice have arrived
_NOTICE_TIME = 45.0  # seconds for which a notice or a handoff can explain a change


@dataclass(frozen=True, slots=True)
class _Notice:
    """A primary's announcement that it is leaving its role. `defect` is "" for a planned stop."""

    received_at: float
    defect: str


class PrimaryHistory:
    """Counts `changes` of the primary, and `seconds_without` one. Keeps the unplanned changes to this node.

    A change to this node is judged only after a delay, because the evidence for it can arrive later than the role.

    The main thread calls `update`. Other threads only read, or add a notice.
    """

    def __init__(self, this_name: str) -> None:
        self.changes = 0
        self.seconds_without = 0.0
        self._this_name = this_name
        now = time.monotonic()
        self._updated_at = now
        self._primary: str | None = None  # the last known one
        self._changed_at = now  # when it got the role
        self._predecessor: str | None = None  # of this node, until the change is judged
        self._used_handoff = now  # the last `handoff_at` that was judged: each explains only one change
        self._notices: dict[str, _Notice] = {}  # by node
        self._unplanned: list[tuple[float, UnplannedChange]] = []  # each with its time

    @property
    def unplanned(self) -> list[UnplannedChange]:
        return [replace(change, age=time.monotonic() - at) for at, change in self._unplanned]

    def expect_change(self, primary: str, defect: str) -> None:
        """Note that this primary is about to leave its role; as planned if `defect` is ""."""
        self._notices[primary] = _Notice(time.monotonic(), defect)

    def update(self, report: MountReport, handoff_at: float = 0.0) -> None:
        """Count a change of the primary. Call this several times per second.

        `handoff_at` is when LiteFS last got the lease by a switchover.
        """
        now = time.monotonic()
        if not report.has_primary:
            self.seconds_without += now - self._updated_at
        self._updated_at = now
        new_primary = self._find_new_primary(report)
        # A further change ends the delay, because it replaces `_changed_at`.
        if self._predecessor and (new_primary is not None or now > self._changed_at + _DELAY):
            is_handoff = handoff_at > max(self._used_handoff, now - _NOTICE_TIME)
            self._judge_change(self._predecessor, is_handoff=is_handoff)
            self._predecessor = None
            self._used_handoff = handoff_at
        if new_primary is not None:
            self._count_change(new_primary, now)

    def _find_new_primary(self, report: MountReport) -> str | None:
        """Return the primary that the report shows, unless it is the last known one."""
        if report.is_primary:
            primary: str | None = self._this_name
        elif report.primary == self._this_name:
            # A replica that names itself as its primary tells nothing about the current one.
            return None
        else:
            primary = report.primary
        return None if primary == self._primary else primary

    def _count_change(self, primary: str, now: float) -> None:
        previous = self._primary
        self._primary = primary
        self._changed_at = now
        if previous is None:
            return
        self.changes += 1
        if primary == self._this_name:
            self._predecessor = previous
        else:
            # The notice was about this change, which the new primary judges.
            self._notices.pop(previous, None)

    def _judge_change(self, previous: str, *, is_handoff: bool) -> None:
        """Keep the change from `previous` to this node, unless it was planned."""
        notice = self._notices.pop(previous, None)
        if notice is not None and notice.received_at <= self._changed_at - _NOTICE_TIME:
            notice = None
        defect = notice.defect if notice else ""
        is_failover = notice is None and not is_handoff
        if defect or is_failover:
            change = UnplannedChange(id=secrets.token_hex(8), age=0.0, previous=previous, reason=defect)
            self._unplanned = [*self._unplanned, (self._changed_at, change)][-_KEPT:]
