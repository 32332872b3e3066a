"""Keeps the backup of one database up to date while this node is the primary."""

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial

from litefs_django.backup.cluster_memory import ClusterMemory
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.errors import BackupError, Conflict, Refused, Waiting
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.maintenance import Maintenance
from litefs_django.backup.node_record import Memory, NodeRecord
from litefs_django.backup.owner import Owner
from litefs_django.backup.process_config import BackupConfig
from litefs_django.backup.safeguards import answer_takeover_request
from litefs_django.backup.snapshot import take_snapshot
from litefs_django.backup.status_file import BackupStatus, StatusFile
from litefs_django.backup.store import BackupStore, database_url
from litefs_django.backup.takeover import Successor
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.litefs.transaction_files import LtxFiles, file_name
from litefs_django.system.errors import LiteFSError
from litefs_django.system.paths import exists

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


class Role(Enum):
    """This node's role, as far as the backup can tell."""

    PRIMARY = auto()
    REPLICA = auto()  # also a node without any database
    UNKNOWN = auto()  # LiteFS does not run, or is a primary without a valid lease


@dataclass(frozen=True, slots=True)
class Shared:
    """The parts of the process that all jobs use."""

    config: BackupConfig
    cluster: ClusterMemory
    status: StatusFile
    stop: threading.Event
    find_role: Callable[[], Role]
    update_cluster: Callable[[], None]
    jobs: dict[str, Job] = field(default_factory=dict)  # by database


class Job:
    """The backup of one database. The job of an added database takes over only after `leader` (DESIGN.md, rule 10).

    Each second, `advance` may start a *step* in `storing`. A step takes over the backup if necessary, and stores the
    new transactions. The maintenance runs beside it, in `maintaining`.

    A job has no lock. While a step runs, only that step changes the job, except that `advance` may start the next run
    of the maintenance. Otherwise, only `advance` and `finish` change it. Other threads may find `_ownership` replaced
    at any time, so they read it once.
    """

    def __init__(self, name: str, shared: Shared, storing: Executor, maintaining: Executor, leader: Job | None) -> None:
        self._name = name
        self._shared = shared
        self._config = shared.config
        self._cluster = shared.cluster
        self._storing = storing
        self._maintaining = maintaining
        self._leader = leader
        self._url = database_url(shared.config.url, name)
        self._ltx = shared.config.data_path / "dbs" / name / "ltx"
        self._record = NodeRecord(shared.config.data_path, name, self._url)
        self._report = _Report(name, shared.status)

        self._successor: Successor | None = None  # the first takeover creates it, because it needs the storage
        self._ownership: _Ownership | None = None  # only while this node writes the backup
        self._last_owner: Owner | None = None  # outlasts `_ownership`, so that `finish` can release the manifest
        self._is_interrupted = False  # True if another node may have taken over since the last step
        self._replica_at = time.time()  # the last Unix time at which this node was not the primary
        self._primary_until = 0  # the last Unix time, in ms, at which this node is known to have been the primary

        self._running: Future[None] | None = None  # the current step
        self._ended_at = 0.0  # time.monotonic() after the last step
        self._pause = 0.0  # seconds from then to the next step

        # The record at the time when the manifest was another node's.
        # Only `answer_takeover_request` uses it, in its own thread.
        self._superseded: Memory | None = None

    def advance(self, second: int, role: Role) -> Future[None] | None:
        """Start and return a step if there is work. `role` is that in this Unix second."""
        if self._running is not None and self._running.done():
            self._running.result()
            self._running = None
        if self._running is not None:
            self._start_maintenance()
            return None
        if role is not Role.PRIMARY:
            self._leave(role)
            return None
        # Hundreds of added databases share a few threads, so an idle one does without a step.
        is_added = self._name not in self._config.databases
        if is_added and self._is_idle():
            self._primary_until = second * SECOND - 1
            self._report.publish(replace(self._report.status, complete_at=second), error=None)
            return None
        self._start_maintenance()
        if time.monotonic() >= self._ended_at + self._pause:
            self._running = self._storing.submit(self._step)
        return self._running

    def answer_takeover_request(self) -> None:
        """Call this on a replica. It uses the storage only until another node has taken over. Raise BackupError."""
        memory = self._record.memory
        if (memory.token or memory.next_token) and memory != self._superseded:
            store = BackupStore(self._url, mkdir=False)
            self._cluster.read_cluster_token(self._config.run_path)
            is_own_manifest = answer_takeover_request(store, memory, self._cluster)
            if not is_own_manifest:
                self._superseded = memory

    def finish(self) -> None:
        """Store what is left. LiteFS's files still exist after it has stopped. Raise LiteFSError or OSError."""
        if self._running is not None:
            self._running.result()
        ownership = self._ownership
        if ownership is not None:
            until = self._primary_until
            if not self._config.has_peers:
                # No other node can become the primary, so no transaction follows in this second.
                until = (int(time.time()) + 1) * SECOND - 1
            ownership.backup.finish(until)
            self._end_ownership()
            wait([ownership.last_run], _ABORT_TIME)
        if self._last_owner is not None:
            self._last_owner.release()

    def _start_maintenance(self) -> None:
        ownership = self._ownership
        if ownership is not None:
            ownership.start_maintenance()

    def _is_idle(self) -> bool:
        """Return True if a step would change nothing. This needs one system call, and no request."""
        if self._ownership is None or self._ownership.has_failed or self._is_interrupted:
            return False
        backup = self._ownership.backup
        status = self._report.status
        manifest = backup.owner.manifest
        if backup.last.size:
            is_heartbeat_due = backup.owner.is_heartbeat_due
        else:  # the database is deleted
            is_heartbeat_due = time.monotonic() > self._ended_at + _DELETED_INTERVAL
        if is_heartbeat_due or status.error or backup.needs_snapshot or manifest.end is None:
            return False
        if manifest.proved_at == status.proved_at and manifest.end.last == status.stored == backup.last_txid:
            with suppress(OSError):  # the step reports it
                return not exists(self._ltx / file_name(backup.last_txid + 1))
        return False

    def _leave(self, role: Role) -> None:
        """Record that this node has nothing to store now.

        With an unknown role, it stays the owner: if the node is stopping, `finish` has to store its last transactions.
        """
        self._replica_at = time.time()
        self._is_interrupted = True
        if self._successor is not None:
            self._successor.safeguards.interrupt()
        if role is Role.REPLICA:
            self._end_ownership()
            if self._cluster.has_followed:  # the primary decides now, and this node has its transactions
                self._record.remember(refusal="")
            self._report.publish_replica()

    def _end_ownership(self) -> None:
        if self._ownership is not None:
            self._ownership.backup.owner.stop()
        self._ownership = None

    # A step.

    def _step(self) -> None:
        try:
            is_complete = False
            while not is_complete and not self._shared.stop.is_set():
                is_complete = self._store()
            self._pause = 0.0
        except BaseException as error:  # even a bug, or a panic of obstore, must not end the backup
            has_failed_before = bool(self._report.status.error)
            self._pause = min(2 * self._pause + 1, _MAX_PAUSE) if has_failed_before else 0.0
            self._handle_error(error)
        self._ended_at = time.monotonic()

    def _handle_error(self, error: BaseException) -> None:
        # After an error of the storage, the same objects continue, and so does a running snapshot.
        if isinstance(error, Conflict) or not isinstance(error, BackupError):
            self._end_ownership()
        if not isinstance(error, LiteFSError | OSError):
            logger.error("backup of %s: internal error", self._name, exc_info=error)
        self._report.publish(replace(self._report.status, needs_decision=isinstance(error, Refused)), error)

    def _store(self) -> bool:
        """Store new transactions, after a takeover if that is necessary. Return False if there are more."""
        second = int(time.time())
        role = self._shared.find_role()
        if role is Role.PRIMARY and self._ownership is None and not LtxFiles(self._ltx).last:
            role = Role.REPLICA  # a database without transactions has nothing to store either
        if role is not Role.PRIMARY:
            self._leave(role)
            return True
        if self._is_interrupted:
            self._is_interrupted = False
            self._end_ownership()
        self._primary_until = second * SECOND - 1
        if self._ownership is None:
            self._ownership = self._take_over()
        self._wait_for_files(second)
        backup = self._ownership.backup
        owner = backup.owner
        is_complete = backup.store_new(second)

        error = self._ownership.maintenance_error()
        if owner.rival is not None:
            error = Refused(_RIVAL.format(node=owner.rival, url=self._url))
        status = self._report.status
        status = replace(status, needs_decision=owner.rival is not None, unfinished_at=owner.manifest.unfinished_at)
        status = replace(status, copying_since=self._ownership.copying_since)
        if is_complete and not backup.needs_snapshot:
            status = replace(status, complete_at=second, stored=backup.last_txid, proved_at=owner.manifest.proved_at)
        self._report.publish(status, error)
        return is_complete

    def _wait_for_files(self, second: int) -> None:
        """Let the shared directories store their earlier transactions first, so that no row lacks its file."""
        files = self._shared.jobs.get(DIRECTORIES_DATABASE.name)
        if files is None or files is self:
            return
        deadline = time.monotonic() + _MAX_WAIT_FOR_FILES
        while time.monotonic() < deadline and files.is_still_storing(second):
            is_stopping = self._shared.stop.wait(_FILES_PAUSE)
            if is_stopping:
                return

    def _take_over(self) -> _Ownership:
        config = self._config
        if self._leader is not None and (self._leader.may_be_copy or not self._record.has_written):
            self._leader.check_owner()  # DESIGN.md, rule 10
        if self._successor is None:
            store = BackupStore(self._url, mkdir=not self._record.has_written)
            self._successor = Successor(store, self._ltx, self._cluster, self._record)
        if self._leader is None or self._cluster.cluster is None:  # hundreds of jobs must not all ask LiteFS
            self._shared.update_cluster()
        self._cluster.read_cluster_token(config.run_path)
        backup = self._successor.take_over(self._replica_at)
        if self._leader is None:  # an added database may be deleted, and then has no regular heartbeat
            self._cluster.ended |= self._successor.safeguards.silent_owners
        logger.info("backup of %s: storing transactions in %s", self._name, config.url)
        snapshot = partial(take_snapshot, config.litefs_url, self._name, self._ltx, config.data_path)
        ownership = _Ownership(backup, Maintenance(backup, config.keep, snapshot), self._maintaining)
        self._last_owner = backup.owner
        return ownership

    # For the steps of other jobs, which run in other threads.

    def is_still_storing(self, second: int) -> bool:
        """Return True if this backup works, but lacks transactions from before this Unix second."""
        status = self._report.status
        return self._ownership is not None and not status.error and (status.complete_at or 0) < second

    @property
    def may_be_copy(self) -> bool:
        """True if another primary writes this backup, or if that is not known yet."""
        return bool(self._record.memory.refusal) or self._report.error_class is Waiting

    def check_owner(self) -> None:
        """Raise BackupError unless this node writes the backup, or the site does not use this database."""
        ownership = self._ownership
        if ownership is not None:
            ownership.backup.owner.check()
        elif exists(self._ltx) or self._record.permit():
            raise Waiting(f"waiting until this node writes the backup of {self._name}")


class _Report:
    """A job's entry in the status file. Of several errors of one class in a row, only the first is logged."""

    def __init__(self, name: str, file: StatusFile) -> None:
        self.status = BackupStatus()
        self.error_class: type[BaseException] | None = None
        self._name = name
        self._file = file

    def publish(self, status: BackupStatus, error: BaseException | None) -> None:
        text = ""
        if error is not None:
            text = str(error) or repr(error)
            if type(error) is not self.error_class:
                level = logging.WARNING if isinstance(error, Conflict | Waiting) else logging.ERROR
                logger.log(level, "backup of %s: %s", self._name, text)
        self.status = replace(status, error=text)
        self.error_class = None if error is None else type(error)
        self._file.set(self._name, self.status)

    def publish_replica(self) -> None:
        self.status = BackupStatus()
        self.error_class = None
        self._file.set_replica(self._name)


class _Ownership:
    """The backup since a takeover, and the runs of its maintenance. The first run starts at once."""

    def __init__(self, backup: DatabaseBackup, maintenance: Maintenance, executor: Executor) -> None:
        self.backup = backup
        self._maintenance = maintenance
        self._executor = executor
        self.last_run = executor.submit(maintenance.run)

    def start_maintenance(self) -> None:
        """Start a run, unless one is running. A run that has raised Conflict stays the last, so a step finds it."""
        if self.last_run.done() and not self.last_run.exception():
            self.last_run = self._executor.submit(self._maintenance.run)

    @property
    def copying_since(self) -> float | None:
        return self._maintenance.copying_since

    @property
    def has_failed(self) -> bool:
        return bool(self._maintenance.error or (self.last_run.done() and self.last_run.exception()))

    def maintenance_error(self) -> BackupError | None:
        """Return the current error. Raise Conflict if the backup has to be taken over again."""
        last_run = self.last_run  # `advance` can replace it during a step
        if last_run.done():
            last_run.result()
        text = self._maintenance.error
        return BackupError(text) if text else None
