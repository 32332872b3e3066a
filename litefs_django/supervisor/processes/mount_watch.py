"""Observation of LiteFS's mount in a thread, so that a LiteFS that hangs does not block the supervisor."""

import errno
import math
import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from litefs_django.litefs.mount import WRITABLE, LiteFSMount
from litefs_django.supervisor.watch import Watch
from litefs_django.system import system_calls
from litefs_django.system.errors import MountError
from litefs_django.system.threads import run_in_thread

_SILENCE = 2.0  # seconds; a primary sends a message every second
_INTERVAL = 0.2  # seconds
_INTERVAL_UNTIL_MOUNTED = 0.01
_FILES_INTERVAL = 1.0  # between two reads of the special files on a replica, while the primary stays the same
_NEW_MESSAGE = 0.5  # seconds; a smaller change in the last message's time is only an inexact reading
_SIGNALS = signal.valid_signals()


def read_mount[T](read: Callable[[], T]) -> T:
    """Call `read` in a thread with its own file descriptors. It cannot use those of the process, and must not log.

    A new child process closes the files that it inherits. For a file on the mount, it would wait for LiteFS, and the
    main loop would wait for the child.
    """

    def read_privately() -> T:
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # Python's handler writes to a descriptor
        with suppress(OSError):  # before Linux 5.9
            system_calls.unshare_descriptors()
        return read()

    return run_in_thread(read_privately).result()


@dataclass(frozen=True, slots=True)
class MountReport:
    """State of the mount. `primary` is the node that a replica follows or last tried to follow.

    `has_primary` is False if this node is a replica that has not heard from a primary for two seconds. `time` is
    time.monotonic() before the state was read: the role may have changed since then. `heard_at` is the
    last such time at which LiteFS had processed a new message of a primary. It does not depend on the primary's clock.
    """

    is_up: bool = False
    has_primary: bool = False
    is_synced: bool = False
    is_primary: bool = False
    primary: str | None = None
    time: float = field(default=0.0, compare=False)
    heard_at: float = field(default=-math.inf, compare=False)

    @property
    def role(self) -> Literal["primary", "replica"] | None:
        if self.is_primary:
            return "primary"
        return "replica" if self.is_up else None


class MountWatch(Watch):
    """Observes the mount of one LiteFS process.

    `report` is the latest state. `blocked_since` is time.monotonic() at the start of the current read, if there is one.
    `is_replaced` returns True if a node is known to have lost the lease. `is_lease_elsewhere` returns True if this node
    cannot have become the primary.

    Each check uses the cheapest source that is sufficient:

    1. `_confirm_replica` keeps the last report of a replica while another node has the lease. LiteFS gets no request.
    2. `_confirm_role` checks the role with one `stat` of a database, which is writable only on the primary.
    3. `_read_files` reads LiteFS's special files, and makes a new report.
    """

    name = "observer"
    interval = _INTERVAL_UNTIL_MOUNTED

    def __init__(
        self,
        mount_path: Path,
        databases: Sequence[str],
        on_change: Callable[[], None],
        is_replaced: Callable[[str], bool] = lambda name: False,
        is_lease_elsewhere: Callable[[], bool] = lambda: False,
    ) -> None:
        self._mount = LiteFSMount(mount_path)
        self._database = next(iter(databases), None)
        self._database_path = str(mount_path / self._database) if self._database else None
        self._on_change = on_change
        self._is_replaced = is_replaced
        self._is_lease_elsewhere = is_lease_elsewhere

        # Only the watch's thread changes these.
        self.report = MountReport()
        self.blocked_since: float | None = None
        self._skipped_reads = 0  # checks in a row that `_confirm_replica` has answered

        # Each read updates these, also the fence's in `is_surely_replica`. They need no lock: each is one observation
        # of the mount, and either thread's is valid.
        self._device: int | None = None  # st_dev of the database at the last `stat`
        self._files_read_at = 0.0
        self._sent_at = -math.inf  # when the primary sent its last message, as computed from the lag
        self._heard_at = -math.inf  # when a read last showed a new message

    def is_surely_replica(self) -> bool:
        """Return True if the mount says that this node is a replica. Blocks while LiteFS hangs."""
        report = self._read()
        return report.is_up and not report.is_primary

    def check(self) -> None:
        now = time.monotonic()
        if self._confirm_replica(now):
            self._skipped_reads += 1
            return
        # LiteFS may have hung since the first skipped read. Count that time, so that skipping does not delay the
        # detection of a deadlock.
        self.blocked_since = now - self._skipped_reads * _INTERVAL
        self._skipped_reads = 0
        try:
            previous = self.report
            self.report = self._read()
        finally:
            self.blocked_since = None
        self._loop.interval = _INTERVAL if self.report.is_up else _INTERVAL_UNTIL_MOUNTED
        if self.report != previous:
            self._on_change()

    def _confirm_replica(self, now: float) -> bool:
        """Return True if the node is a replica, without asking LiteFS. Linux caches a stat of the mount's root."""
        if self.report.is_primary or not self._is_settled(self.report, now) or not self._is_lease_elsewhere():
            return False
        # The stat can block, because the cache expires once a minute.
        self.blocked_since = now
        try:
            return os.stat(self._mount.mount_path).st_dev == self._device
        except OSError:
            return False
        finally:
            self.blocked_since = None

    def _read(self) -> MountReport:
        start = time.monotonic()
        last = self.report
        if self._is_settled(last, start) and self._confirm_role(is_primary=last.is_primary):
            if last.is_primary:
                self._heard_at = start
            return replace(last, time=start, heard_at=self._heard_at)
        self._files_read_at = start
        return read_mount(lambda: self._read_files(start))

    def _is_settled(self, last: MountReport, now: float) -> bool:
        """Return True if LiteFS's special files need not be read while the role stays. A primary's never change."""
        if last.is_primary:
            return last.is_synced and not last.primary
        if not last.has_primary or not last.primary or self._is_replaced(last.primary):
            return False
        return now < self._files_read_at + _FILES_INTERVAL

    def _confirm_role(self, *, is_primary: bool) -> bool:
        """Return True if one cheap call shows this role. Remember the mount's device for the next call."""
        if self._database_path is None:
            return False
        try:
            status = os.stat(self._database_path)
        except OSError:
            return False
        # After an unmount, SQLite can create a plain file.
        if status.st_dev != self._device:
            self._device = status.st_dev
            return False
        return bool(status.st_mode & WRITABLE) == is_primary

    def _read_files(self, start: float) -> MountReport:
        # MOUNT_PATH was empty before LiteFS started, so a readable `.lag` proves that LiteFS is mounted.
        try:
            lag = self._mount.lag()
            primary = self._mount.primary_name()
            if not primary:
                # LiteFS names no primary between two attempts to connect, or if it is the primary itself.
                primary = None if lag == 0.0 else self.report.primary
            if self._database is None:
                is_primary = primary is None and lag == 0.0
            else:
                is_primary = self._mount.is_primary(self._database)
        except (MountError, ValueError) as error:
            cause = error.__cause__
            if isinstance(cause, OSError) and cause.errno in (errno.EMFILE, errno.ENFILE):
                # This process is out of descriptors. LiteFS may be fine.
                raise cause from None
            return MountReport()
        if lag is not None:
            self._record_message(start, lag)
        return MountReport(
            is_up=True,
            has_primary=is_primary or (lag is not None and lag < _SILENCE),
            is_synced=lag is not None,
            is_primary=is_primary,
            primary=primary,
            time=start,
            heard_at=self._heard_at,
        )

    def _record_message(self, now: float, lag: float) -> None:
        """Update `_heard_at` if LiteFS has processed a new message.

        The lag compares two machines' clocks, so its size says little. But it grows as fast as time passes until the
        next message arrives. So `now - lag` changes only with a message.
        """
        sent_at = now - lag
        if abs(sent_at - self._sent_at) > _NEW_MESSAGE:
            self._sent_at = sent_at
            self._heard_at = now
