"""Keeps the backup of one database up to date while this node is the primary."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from litefs_django._litefs.backup.cluster_memory import ClusterMemory
from litefs_django._litefs.backup.consent import answer_claim
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import BackupError, Conflict, Refused, Waiting
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.maintenance import Maintenance
from litefs_django._litefs.backup.node_record import Memory, NodeRecord
from litefs_django._litefs.backup.process_config import BackupConfig
from litefs_django._litefs.backup.snapshot import take_snapshot
from litefs_django._litefs.backup.status_file import BackupStatus, StatusFile
from litefs_django._litefs.backup.store import BackupStore, database_url
from litefs_django._litefs.backup.takeover import Successor
from litefs_django._litefs.config.settings import DIRECTORIES_DATABASE
from litefs_django._litefs.databases.transaction_files import LtxFiles, file_name
from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.system.paths import exists

logger = logging.getLogger("litefs_django.backup")

_MAX_PAUSE = 3.0  # seconds after an error: LiteFS deletes its files after RETENTION
_ABORT_TIME = 2.0  # seconds for a running upload to be aborted
_MAX_WAIT_FOR_FILES = 10.0  # seconds
_FILES_PAUSE = 0.02
_DELETED_INTERVAL = 3600.0  # seconds between two steps for a deleted database, whose files still have to expire

_RIVAL = (
    "Another primary, {node}, has a copy of this database, and wants to write {url}, too. On the one that is the copy, "
    'set LITEFS["BACKUP"] to a new URL.'
)


@dataclass(frozen=True, slots=True)
class Shared:
    """The parts of the process that all jobs use. `is_primary` returns None without LiteFS or a valid lease."""

    config: BackupConfig
    cluster: ClusterMemory
    status: StatusFile
    stop: threading.Event
    is_primary: Callable[[], bool | None]
    update_cluster: Callable[[], None]
    jobs: dict[str, Job] = field(default_factory=dict)  # by database


class Job:
    """The backup of one database. Its steps run in `storing`, and its maintenance in `maintaining`.

    The job of an added database takes over only after the job `leader` (DESIGN.md, rule 10).
    """

    def __init__(self, name: str, shared: Shared, storing: Executor, maintaining: Executor, leader: Job | None) -> None:
        self._name = name
        self._shared = shared
        self._config = shared.config
        self._cluster = shared.cluster
        self._storing = storing
        self._maintaining = maintaining
        self._leader = leader
        self._status = BackupStatus()
        self._logged: type | None = None  # the class of the last error
        self._url = database_url(shared.config.url, name)
        self._ltx = shared.config.data_path / "dbs" / name / "ltx"
        self._record = NodeRecord(shared.config.data_path, name, self._url)
        self._superseded: Memory | None = None  # the record at the time when the mark was another node's
        self._successor: Successor | None = None
        self._backup: DatabaseBackup | None = None  # also after this node has lost the role
        self._maintenance: _MaintenanceRuns | None = None  # only while this node is the owner
        self._is_interrupted = False  # True if another node may have taken over
        self._replica_at = time.time()  # the last Unix time at which this node was not the primary
        self._primary_until = 0  # the last time at which this node is known to have been the primary
        self._running: Future[None] | None = None
        self._ended_at = 0.0  # time.monotonic() after the last step
        self._pause = 0.0

    def advance(self, second: int, *, is_primary: bool | None) -> Future[None] | None:
        """Start and return a step if there is work. `is_primary` is the role in this Unix second."""
        if self._running is not None and self._running.done():
            self._running.result()
            self._running = None
        if self._running is None and not is_primary:
            self._leave(is_replica=is_primary is False)
        elif self._running is None and self._name not in self._config.databases and self._is_idle():
            self._primary_until = second * SECOND - 1
            self._set(replace(self._status, complete_at=second), None)
        else:
            maintenance = self._maintenance
            if maintenance is not None:
                maintenance.start()
            if self._running is None and time.monotonic() >= self._ended_at + self._pause:
                self._running = self._storing.submit(self._step)
                return self._running
        return None

    def _is_idle(self) -> bool:
        """Return True if a step would change nothing. This needs one system call, and no request."""
        backup = self._backup
        status = self._status
        if backup is None or self._maintenance is None or self._maintenance.has_failed or self._is_interrupted:
            return False
        mark = backup.owner.mark
        last = backup.last
        is_deleted = not last.size
        is_due = time.monotonic() > self._ended_at + _DELETED_INTERVAL if is_deleted else backup.owner.is_heartbeat_due
        if is_due or status.error or backup.needs_snapshot or mark.end is None:
            return False
        is_recorded = (mark.nodes, mark.proved_at) == (self._cluster.nodes, status.proved_at)
        if is_recorded and mark.end.last == status.stored == last.last:
            with suppress(OSError):  # the step reports it
                return not exists(self._ltx / file_name(last.last + 1))
        return False

    def _step(self) -> None:
        try:
            while not self._shared.stop.is_set() and not self._update():
                pass
            self._pause = 0.0
        except BaseException as error:  # even a bug, or a panic of obstore, must not end the backup
            self._pause = min(2 * self._pause + 1, _MAX_PAUSE) if self._status.error else 0.0
            self._report(error)
        self._ended_at = time.monotonic()

    def _report(self, error: BaseException) -> None:
        # After an error of the storage, the same objects continue, and so does a running snapshot.
        if isinstance(error, Conflict) or not isinstance(error, BackupError):
            self._close()
        if not isinstance(error, LiteFSError | OSError):
            logger.error("backup of %s: internal error", self._name, exc_info=error)
        self._set(replace(self._status, needs_decision=isinstance(error, Refused)), error)

    def _set(self, status: BackupStatus, error: BaseException | None) -> None:
        """Publish the status with this error. Log the error once, as long as it is of the same class."""
        text = ""
        if error is not None:
            text = str(error) or repr(error)
            if type(error) is not self._logged:
                level = logging.WARNING if isinstance(error, Conflict | Waiting) else logging.ERROR
                logger.log(level, "backup of %s: %s", self._name, text)
        self._status = replace(status, error=text)
        self._logged = type(error)
        self._shared.status.set(self._name, self._status)

    def _close(self) -> None:
        if self._backup is not None:
            self._backup.owner.stop()
        self._maintenance = None

    def _leave(self, *, is_replica: bool) -> None:
        """Record that this node has nothing to store now."""
        self._replica_at = time.time()
        self._is_interrupted = True
        if self._successor is not None:
            self._successor.safeguards.interrupt()
        if is_replica:
            self._close()
            if self._cluster.followed:  # the primary decides now, and this node has its transactions
                self._record.remember(refusal="")
            self._status = BackupStatus()
            self._logged = None
            self._shared.status.set_replica(self._name)

    def answer_claim(self, primary_id: Callable[[], str | None]) -> None:
        """Call this on a replica. It uses the storage only until another node has taken over. Raise BackupError."""
        memory = self._record.memory
        if (memory.token or memory.next_token) and memory != self._superseded:
            store = BackupStore(self._url, mkdir=False)
            if not answer_claim(store, memory, primary_id):
                self._superseded = memory

    def finish(self) -> None:
        """Store what is left. LiteFS's files still exist after it has stopped. Raise LiteFSError or OSError."""
        if self._running is not None:
            self._running.result()
        backup = self._backup
        maintenance = self._maintenance
        if backup is None:
            return
        if maintenance is not None:
            # If no other node can become the primary, no transaction follows in this second.
            until = (int(time.time()) + 1) * SECOND - 1 if self._config.others == {} else self._primary_until
            backup.finish(until)
            self._close()
            wait([maintenance.last], _ABORT_TIME)
        backup.owner.release()

    def _update(self) -> bool:
        """Store new transactions. Return False if there are more."""
        began = int(time.time())
        is_primary = self._shared.is_primary()
        if not is_primary or (self._maintenance is None and not LtxFiles(self._ltx).last):
            self._leave(is_replica=is_primary is not None)
            return True
        if self._is_interrupted:
            self._is_interrupted = False
            self._close()
        self._primary_until = began * SECOND - 1
        self._wait_for_files(began)
        if self._backup is None or self._maintenance is None:
            self._backup, self._maintenance = self._take_over()
        backup = self._backup
        owner = backup.owner
        is_complete = backup.store_new(began)
        if self._cluster.nodes != owner.mark.nodes:
            owner.update(nodes=self._cluster.nodes)
        error = self._maintenance.error()
        if owner.rival is not None:
            error = Refused(_RIVAL.format(node=owner.rival, url=backup.url))
        status = replace(self._status, needs_decision=owner.rival is not None, unfinished_at=owner.mark.unfinished_at)
        if is_complete and not backup.needs_snapshot:
            status = replace(status, complete_at=began, stored=backup.last_txid, proved_at=owner.mark.proved_at)
        self._set(status, error)
        return is_complete

    def _wait_for_files(self, second: int) -> None:
        """Let the shared directories store their earlier transactions first, so that no row lacks its file."""
        files = self._shared.jobs.get(DIRECTORIES_DATABASE.name)
        if files is None or files is self:
            return
        deadline = time.monotonic() + _MAX_WAIT_FOR_FILES
        while self._maintenance is not None and time.monotonic() < deadline:
            is_storing = files._maintenance is not None and not files._status.error
            if not is_storing or (files._status.complete_at or 0) >= second or self._shared.stop.wait(_FILES_PAUSE):
                return

    def _take_over(self) -> tuple[DatabaseBackup, _MaintenanceRuns]:
        config = self._config
        if self._leader is not None and (self._leader._may_be_copy or not self._record.has_written):
            self._leader._check_owner()  # DESIGN.md, rule 10
        if self._successor is None:
            store = BackupStore(self._url, mkdir=not self._record.has_written)
            self._successor = Successor(store, self._ltx, self._cluster, self._record)
        if self._leader is None or self._cluster.cluster is None:  # hundreds of jobs must not all ask each node
            self._shared.update_cluster()
        backup = self._successor.take_over(self._replica_at)
        if self._leader is None:  # an added database may be deleted, and then has no regular heartbeat
            self._cluster.ended |= self._successor.safeguards.silent_owners
        logger.info("backup of %s: storing transactions in %s", self._name, config.url)
        snapshot = partial(take_snapshot, config.litefs_url, self._name, self._ltx, config.data_path)
        return backup, _MaintenanceRuns(Maintenance(backup, config.keep, snapshot), self._maintaining)

    @property
    def _may_be_copy(self) -> bool:
        """True if another primary writes this backup, or if that is not known yet."""
        return bool(self._record.memory.refusal) or self._logged is Waiting

    def _check_owner(self) -> None:
        """Raise BackupError unless this node writes the backup, or the site does not use this database."""
        if self._backup is not None and self._maintenance is not None:
            self._backup.owner.check()
        elif exists(self._ltx) or self._record.permit():
            raise Waiting(f"waiting until this node writes the backup of {self._name}")


class _MaintenanceRuns:
    """Runs the maintenance of one owner, never twice at once. A run raises only Conflict."""

    def __init__(self, maintenance: Maintenance, executor: Executor) -> None:
        self._maintenance = maintenance
        self._executor = executor
        self.last = executor.submit(maintenance.run)

    def start(self) -> None:
        if self.last.done() and not self.last.exception():
            self.last = self._executor.submit(self._maintenance.run)

    @property
    def has_failed(self) -> bool:
        return bool(self._maintenance.error or (self.last.done() and self.last.exception()))

    def error(self) -> BackupError | None:
        """Return the current error. Raise Conflict if the backup has to be taken over again."""
        last = self.last
        if last.done():
            last.result()
        text = self._maintenance.error
        return BackupError(text) if text else None
