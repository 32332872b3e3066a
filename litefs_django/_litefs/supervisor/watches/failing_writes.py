"""Detects writes on the primary that hang or fail, whatever the cause (../../DESIGN.md, "A node that cannot write")."""

from __future__ import annotations

import logging
import time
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
        writes = write_counters.read(self._path)
        self._writes = writes
        if report.is_up and not report.is_primary and report.has_primary and writes.failures:
            # Another node writes now, so these failures no longer matter.
            write_counters.reset(self._path)
        if not report.is_primary and not self._was_primary:
            # The first check as a replica has reset the rest.
            return
        if report.is_primary and writes.transactions == previous.transactions:
            # No transaction has begun since the last check, so one may be stuck.
            self._holder = self._find_holder(self._writer_lock)
            self._stopped_holder = self._find_stopped_holder()
            self._foreign = self._poll_foreign()
        else:
            self._holder = None
            self._foreign = None
            # A primary keeps this value: transactions still begin while a stopped process has the commit lock.
            if not report.is_primary:
                self._stopped_holder = None
        self._is_blocked = self._blocking.detect_hang(self._open_transaction())
        reason = self._detect_fault(writes, is_primary=report.is_primary)
        self._fault = (generation, reason)
        self._was_primary = report.is_primary

    def _find_stopped_holder(self) -> int | None:
        for pid in (self._holder, self._find_holder(self._commit_lock)):
            if pid and activity.is_stopped(pid):
                return pid
        return None

    def _open_transaction(self) -> int | str | None:
        """Return a value that stays the same while one transaction is open; None if there is none."""
        if self._holder is None and self._foreign is None:
            return None
        return self._foreign or "own"

    def _is_still_stopped(self) -> bool:
        return self._stopped_holder is not None and activity.is_stopped(self._stopped_holder)

    def _detect_fault(self, writes: WriteCounts, *, is_primary: bool) -> str:
        """Update the detectors. Return why this node has to give up its role; "" if it need not."""
        holder = self._holder
        name = self._database
        sleep = activity.find_sleep(holder, writes.thread) if holder and writes.thread else None
        sleeping_statement = (writes.statements, sleep) if sleep else None
        is_hanging = self._hanging.detect_hang(sleeping_statement)
        is_stopped = self._stopped.detect_hang(self._stopped_holder if self._is_still_stopped() else None)
        failing_generation = writes.generation if is_primary and self._has_failed(writes) else None
        is_failing = self._failing.detect_hang(failing_generation)
        if is_stopped:
            return f"process {self._stopped_holder} is stopped in the middle of a write to {name}"
        # A restart does not help with a disk that hangs, so FailingDiskWatch decides. But a known fault continues:
        # a gap in it would start the check for damage anew.
        if self._disk.probe.is_waiting and not self.fault:
            return ""
        if is_hanging:
            return f"a write to {name} has made no progress for {activity.TIMEOUT:g} s"
        return f"writes to {name} have been failing for {activity.TIMEOUT:g} s" if is_failing else ""

    def _has_failed(self, writes: WriteCounts) -> bool:
        return bool(writes.failures) and writes.generation == self._litefs.generation

    def _count_bytes(self) -> int:
        return self._disk.bytes_written() + activity.bytes_transferred(self._litefs.pid) // _LITEFS_SHARE

    def _poll_foreign(self) -> int | None:
        """Return the next TXID while any process has SQLite's write lock, otherwise None."""
        if time.monotonic() < self._next_request:
            return self._foreign
        try:
            found = self._client.open_transactions().get(self._database)
        except LiteFSApiError:
            found = None
        self._next_request = time.monotonic() + (_API_TIMEOUT if found else _API_INTERVAL)
        return found

    def _find_holder(self, path: Path) -> int | None:
        """Return the process that holds this lock; 0 if it is unknown, None if the lock is free."""
        if path not in self._locks:
            self._locks[path] = FileLock(path)
        lock = self._locks[path]
        # Trying the lock is much faster than looking for its holder.
        if lock.acquire(0):
            lock.release()
            return None
        return find_holder(path) or 0
