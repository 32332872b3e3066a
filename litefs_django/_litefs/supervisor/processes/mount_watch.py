"""Observation of LiteFS's mount in a thread, so that a LiteFS that hangs does not block the supervisor."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.supervisor.watch import Watch

_SILENCE = 2.0  # seconds; a primary sends a message every second
_INTERVAL = 0.2  # seconds
_INTERVAL_UNTIL_MOUNTED = 0.01


@dataclass(frozen=True, slots=True)
class MountReport:
    """State of the mount. `primary` is the node that a replica follows or last tried to follow.

    `has_primary` is False if this node is a replica that has not heard from a primary for two seconds. `time` is
    time.monotonic() before the state was read: the role may have changed since then.
    """

    is_up: bool = False
    has_primary: bool = False
    is_synced: bool = False
    is_primary: bool = False
    primary: str | None = None
    time: float = field(default=0.0, compare=False)


class MountWatch(Watch):
    """Observes the mount of one LiteFS process.

    `report` is the latest state. `blocked_since` is time.monotonic() at the start of the current read, if there is one.
    """

    name = "observer"
    interval = _INTERVAL_UNTIL_MOUNTED

    def __init__(self, mount_path: Path, databases: Sequence[str], on_change: Callable[[], None]) -> None:
        self.report = MountReport()
        self.blocked_since: float | None = None
        self._mount = LiteFSMount(mount_path)
        self._database = next(iter(databases), None)
        self._on_change = on_change

    def is_surely_replica(self) -> bool:
        """Return True if the mount says that this node is a replica. Blocks while LiteFS hangs."""
        report = self._read()
        return report.is_up and not report.is_primary

    def check(self) -> None:
        self.blocked_since = time.monotonic()
        try:
            previous, self.report = self.report, self._read()
        finally:
            self.blocked_since = None
        self._loop.interval = _INTERVAL if self.report.is_up else _INTERVAL_UNTIL_MOUNTED
        if self.report != previous:
            self._on_change()

    def _read(self) -> MountReport:
        start = time.monotonic()
        # MOUNT_PATH was empty before LiteFS started, so a readable `.lag` proves that LiteFS is mounted.
        try:
            lag = self._mount.lag()
            # LiteFS names no primary between two attempts to connect.
            primary = self._mount.primary_name() or (None if lag == 0.0 else self.report.primary)
            if self._database is None:
                is_primary = primary is None and lag == 0.0
            else:
                is_primary = self._mount.is_primary(self._database)
        except (MountError, ValueError) as error:
            if isinstance(cause := error.__cause__, OSError) and cause.errno in (errno.EMFILE, errno.ENFILE):
                raise cause from None  # this process is out of descriptors; LiteFS may be fine
            return MountReport()
        return MountReport(
            is_up=True,
            has_primary=is_primary or (lag is not None and lag < _SILENCE),
            is_synced=lag is not None,
            is_primary=is_primary,
            primary=primary,
            time=start,
        )


class PrimaryHistory:
    """Counts `changes` of the primary, and `seconds_without` one, since litefs_run started, for the metrics."""

    def __init__(self, this_name: str) -> None:
        self.changes = 0
        self.seconds_without = 0.0
        self._this_name = this_name
        self._primary: str | None = None
        self._updated = time.monotonic()

    def update(self, report: MountReport) -> None:
        """Call this several times per second."""
        now = time.monotonic()
        if not report.has_primary:
            self.seconds_without += now - self._updated
        self._updated = now
        primary = self._this_name if report.is_primary else report.primary
        if primary is not None and primary != self._primary:
            self.changes += self._primary is not None
            self._primary = primary
