"""Detects writes on the primary that hang or fail, whatever the cause (../DESIGN.md, "A node that cannot write")."""

import logging
import time
from dataclasses import dataclass, field
from pathlib import Path

from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc import write_counters
from litefs_django.ipc.write_counters import WriteCounts
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import LiteFSFault, Watch
from litefs_django.supervisor.watches import activity
from litefs_django.supervisor.watches.activity import HangDetector
from litefs_django.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.file_lock import FileLock, commit_lock_path, find_holder, writer_lock_path

logger = logging.getLogger(__name__)

# Seconds.
_API_TIMEOUT = 1.0
_IDLE_POLL_INTERVAL = 3.0  # until LiteFS is asked again, after it has reported no open transaction
_OPEN_POLL_INTERVAL = 1.0  # the same after it has reported one

# LiteFS also serves reads, so it has to move this many bytes for one that counts as the progress of a write.
_LITEFS_BYTES_PER_PROGRESS = 16


@dataclass(frozen=True, slots=True)
class _OpenTransaction:
    """A write transaction that is open. It counts as the same one while its `txid` stays the same.

    `txid` is None unless LiteFS has reported SQLite's write lock. `pid` is the holder of the writer lock. It is None if
    that process is unknown, or if the transaction belongs to a program that takes no writer lock, such as dbshell.
    """

    txid: int | None
    pid: int | None = field(compare=False)


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """The facts of one check. `stopped_pid` is a process that was found stopped with the writer or the commit lock."""

    is_primary: bool
    writes: WriteCounts
    transaction: _OpenTransaction | None = None
    stopped_pid: int | None = None


class FailingWritesWatch(Watch):
    """Watches the writes to one database. Only its thread changes it. Any thread may use `fault` and `problems`."""

    name = "write-watch"
    interval = activity.INTERVAL

    def __init__(self, config: SupervisorConfig, database: str, litefs: LiteFSProcess, disk: FailingDiskWatch) -> None:
        self._database = database
        self._litefs = litefs
        self._disk = disk
        self._client = config.peers.client(config.name, _API_TIMEOUT)
        self._counters_path = write_counters.writes_path(config.run_path, database)
        self._writer_lock = writer_lock_path(config.run_path, database)
        self._commit_lock = commit_lock_path(config.run_path, database)
        self._open_locks: dict[Path, FileLock] = {}  # opened at the first look, so never on a replica
        self._next_poll = 0.0

        # One detector for each condition. Each counts the time between its calls, so each check calls all of them.
        self._long_transaction = HangDetector()
        self._stopped_process = HangDetector()
        self._failures = HangDetector()
        self._sleeping_statement = HangDetector(self._count_bytes)

        # The results of the last check.
        self._snapshot = _Snapshot(is_primary=False, writes=WriteCounts())
        self._blocker: _OpenTransaction | None = None  # a transaction that has been open for too long
        self._fault = LiteFSFault()

    @property
    def fault(self) -> str:
        """The reason why the writes hang or fail with the running LiteFS; "" if they do not."""
        return self._fault.reason_in(self._litefs.generation)

    def problems(self) -> list[Problem]:
        """Return why the database cannot be written, each with its fix, for the status."""
        found = []
        writes = self._snapshot.writes
        # A single failure in an earlier generation is a commit during which LiteFS has ended.
        if writes.failures > 1 or self._has_failed(writes):
            last = "write" if writes.failures == 1 else f"{writes.failures} writes"
            message = f"The last {last} to {self._database} failed because of LiteFS or the disk."
            found.append(Rule.WRITES_FAIL.problem(message))
        if blocker := self._blocker:
            who = "a program such as dbshell" if blocker.pid is None else f"process {blocker.pid}"
            cause = f"{who} has had a transaction open for more than {activity.TIMEOUT:g} s"
            fix = f'{Rule.WRITES_WAIT.fix} "pgrep -a sqlite3" may find it.' if blocker.pid is None else ""
            found.append(Rule.WRITES_WAIT.problem(f"Writes to {self._database} have to wait: {cause}.", fix=fix))
        return found

    def check(self) -> None:
        report = self._litefs.mount_report
        generation = self._litefs.generation
        writes = write_counters.read(self._counters_path)
        if report.is_up and not report.is_primary and report.has_primary and writes.failures:
            # Another node writes now, so these failures no longer matter.
            write_counters.reset(self._counters_path)
        snapshot = self._take_snapshot(writes, self._snapshot, is_primary=report.is_primary)
        self._snapshot = snapshot
        is_blocked = self._long_transaction.detect_hang(snapshot.transaction)
        self._blocker = snapshot.transaction if is_blocked else None
        self._fault = LiteFSFault(self._detect_fault(snapshot), generation)

    def _take_snapshot(self, writes: WriteCounts, previous: _Snapshot, *, is_primary: bool) -> _Snapshot:
        """Look at the locks only if a transaction may be stuck: on a primary where none has begun since `previous`."""
        if not is_primary:
            return _Snapshot(is_primary, writes)
        if writes.transactions != previous.writes.transactions:
            # Transactions still begin while a stopped process has the commit lock, so remember that process.
            return _Snapshot(is_primary, writes, stopped_pid=previous.stopped_pid)
        has_writer = self._is_held(self._writer_lock)
        writer_pid = _find_holder(self._writer_lock) if has_writer else None
        committer_pid = _find_holder(self._commit_lock) if self._is_held(self._commit_lock) else None
        stopped_pid = next((pid for pid in (writer_pid, committer_pid) if _is_stopped(pid)), None)
        txid = self._poll_open_txid(previous.transaction)
        transaction = _OpenTransaction(txid, writer_pid) if has_writer or txid is not None else None
        return _Snapshot(is_primary, writes, transaction, stopped_pid)

    def _is_held(self, path: Path) -> bool:
        """Try a lock of the application's processes, which is much faster than `find_holder`."""
        if path not in self._open_locks:
            self._open_locks[path] = FileLock(path)
        lock = self._open_locks[path]
        if not lock.acquire(0):
            return True
        lock.release()
        return False

    def _poll_open_txid(self, previous: _OpenTransaction | None) -> int | None:
        """Return the next TXID while any process has SQLite's write lock. Between two polls, keep the previous one."""
        if time.monotonic() < self._next_poll:
            return previous.txid if previous else None
        try:
            txid = self._client.open_transactions().get(self._database)
        except LiteFSApiError:
            txid = None
        self._next_poll = time.monotonic() + (_IDLE_POLL_INTERVAL if txid is None else _OPEN_POLL_INTERVAL)
        return txid

    def _detect_fault(self, snapshot: _Snapshot) -> str:
        """Update the detectors. Return why this node has to give up its role; "" if it need not."""
        name = self._database
        is_hanging = self._sleeping_statement.detect_hang(_find_sleeping_statement(snapshot))
        stopped_pid = snapshot.stopped_pid if _is_stopped(snapshot.stopped_pid) else None
        is_stopped = self._stopped_process.detect_hang(stopped_pid)
        has_failed = snapshot.is_primary and self._has_failed(snapshot.writes)
        is_failing = self._failures.detect_hang(snapshot.writes.generation if has_failed else None)
        if is_stopped:
            return f"process {stopped_pid} is stopped in the middle of a write to {name}"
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
        """Return a number that grows while the disk or LiteFS works."""
        pid = self._litefs.pid
        by_litefs = 0 if pid is None else activity.bytes_transferred(pid)
        return self._disk.bytes_written() + by_litefs // _LITEFS_BYTES_PER_PROGRESS


def _find_holder(lock: Path) -> int | None:
    return find_holder(lock) or None  # 0 is no process id


def _is_stopped(pid: int | None) -> bool:
    return pid is not None and activity.is_stopped(pid)


def _find_sleeping_statement(snapshot: _Snapshot) -> object | None:
    """Return a value that stays the same while the thread of one statement sleeps; None if no such thread is known."""
    transaction = snapshot.transaction
    if transaction is None or transaction.pid is None or not snapshot.writes.thread:
        return None
    sleep = activity.find_sleep(transaction.pid, snapshot.writes.thread)
    return None if sleep is None else (snapshot.writes.statements, sleep)
