"""Detects writes on the primary that hang or fail, whatever the cause (../../DESIGN.md, "A node that cannot write")."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from pathlib import Path

from litefs_django._litefs.errors import LiteFSApiError
from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watch import Watch
from litefs_django._litefs.supervisor.watches import activity
from litefs_django._litefs.supervisor.watches.activity import HangDetector
from litefs_django._litefs.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django._litefs.system import write_counters
from litefs_django._litefs.system.file_lock import FileLock, commit_lock_path, find_holder, writer_lock_path
from litefs_django._litefs.system.write_counters import WriteCounts

logger = logging.getLogger(__name__)

_API_INTERVAL = 3.0  # seconds between two requests to LiteFS
_API_TIMEOUT = 1.0
_LITEFS_SHARE = 16  # divides LiteFS's bytes before they count as progress, because it also serves reads


class FailingWritesWatch(Watch):
    """Watches the writes to one database."""

    name = "write-watch"
    interval = activity.INTERVAL

    def __init__(self, config: SupervisorConfig, database: str, litefs: LiteFSProcess, disk: FailingDiskWatch) -> None:
        self._database = database
        self._litefs = litefs
        self._disk = disk
        self._fault = 0, ""  # with the generation of LiteFS
        self._client = config.peers.client(config.name, _API_TIMEOUT)
        self._path = write_counters.writes_path(config.run_path, database)
        self._writer_lock = writer_lock_path(config.run_path, database)
        self._commit_lock = commit_lock_path(config.run_path, database)
        self._locks: dict[Path, FileLock] = {}
        self._was_primary = False
        self._writes = WriteCounts()
        self._stopped_holder: int | None = None  # of either lock
        self._holder: int | None = None  # of the writer lock, while it has one transaction open
        self._foreign: int | None = None  # the TXID at which a program without that lock has a transaction open
        self._next_request = 0.0
        self._is_blocked = False
        self._blocking = HangDetector()
        self._stopped = HangDetector()
        self._failing = HangDetector()
        self._hanging = HangDetector(self._count_bytes)

    @property
    def fault(self) -> str:
        """The reason why the writes hang or fail with the running LiteFS; "" if they do not."""
        generation, reason = self._fault
        return reason if generation == self._litefs.generation else ""

    def problems(self) -> list[Problem]:
        """Return why the database cannot be written, each with its fix, for the status."""
        found = []
        writes = self._writes
        # A single failure in an earlier generation is a commit during which LiteFS has ended.
        if writes.failures > 1 or self._has_failed(writes):
            last = "write" if writes.failures == 1 else f"{writes.failures} writes"
            message = f"The last {last} to {self._database} failed because of LiteFS or the disk."
            found.append(Rule.WRITES_FAIL.problem(message))
        if self._is_blocked:
            holder = self._holder
            who = f"process {holder}" if holder else "a program such as dbshell"
            cause = f"{who} has had a transaction open for more than {activity.TIMEOUT:g} s"
            fix = "" if holder else f'{Rule.WRITES_WAIT.fix} "pgrep -a sqlite3" may find it.'
            found.append(Rule.WRITES_WAIT.problem(f"Writes to {self._database} have to wait: {cause}.", fix=fix))
        return found

    def check(self) -> None:
        previous = self._writes
        report = self._litefs.mount_report
        generation = self._litefs.generation
        self._writes = writes = write_counters.read(self._path)
        if report.is_up and not report.is_primary and report.has_primary and writes.failures:
            write_counters.reset(self._path)
        if not report.is_primary and not self._was_primary:  # the first check as a replica has reset the rest
            return
        is_quiet = report.is_primary and writes.transactions == previous.transactions
        self._holder = self._find_holder(self._writer_lock) if is_quiet else None
        if is_quiet or not report.is_primary:  # transactions still begin while the commit lock is taken
            holders = (self._holder, self._find_holder(self._commit_lock)) if is_quiet else ()
            self._stopped_holder = next((pid for pid in holders if pid and activity.is_stopped(pid)), None)
        self._foreign = self._find_foreign() if is_quiet else None
        is_open = self._holder is not None or self._foreign is not None
        self._is_blocked = self._blocking.is_hanging(self._foreign or "own" if is_open else None)
        self._fault = generation, self._find_reason(writes, is_primary=report.is_primary)
        self._was_primary = report.is_primary

    def _is_still_stopped(self) -> bool:
        return self._stopped_holder is not None and activity.is_stopped(self._stopped_holder)

    def _find_reason(self, writes: WriteCounts, *, is_primary: bool) -> str:
        """Return why this node has to give up its role; "" if it need not. Call this regularly."""
        holder = self._holder
        name = self._database
        sleep = activity.find_sleep(holder, writes.thread) if holder and writes.thread else None
        is_hanging = self._hanging.is_hanging(sleep and (writes.statements, sleep))
        is_stopped = self._stopped.is_hanging(self._stopped_holder if self._is_still_stopped() else None)
        is_failing = self._failing.is_hanging(writes.generation if is_primary and self._has_failed(writes) else None)
        if is_stopped:
            return f"process {self._stopped_holder} is stopped in the middle of a write to {name}"
        if self._disk.probe.is_waiting and not self.fault:  # a gap in a fault would start the check for damage anew
            return ""  # the FailingDiskWatch decides: a restart does not help with a disk that hangs
        if is_hanging:
            return f"a write to {name} has made no progress for {activity.TIMEOUT:g} s"
        return f"writes to {name} have been failing for {activity.TIMEOUT:g} s" if is_failing else ""

    def _has_failed(self, writes: WriteCounts) -> bool:
        return bool(writes.failures) and writes.generation == self._litefs.generation

    def _count_bytes(self) -> int:
        return self._disk.bytes_written() + activity.bytes_transferred(self._litefs.pid) // _LITEFS_SHARE

    def _find_foreign(self) -> int | None:
        """Return the next TXID while any process has SQLite's write lock, otherwise None."""
        if time.monotonic() < self._next_request:
            return self._foreign
        found = None
        with suppress(LiteFSApiError):
            found = self._client.open_transactions().get(self._database)
        self._next_request = time.monotonic() + (_API_TIMEOUT if found else _API_INTERVAL)
        return found

    def _find_holder(self, path: Path) -> int | None:
        """Return the process that holds this lock; 0 if it is unknown, None if the lock is free."""
        if path not in self._locks:
            self._locks[path] = FileLock(path)
        lock = self._locks[path]
        if lock.acquire(0):
            lock.release()
            return None
        return find_holder(path) or 0  # takes much longer
