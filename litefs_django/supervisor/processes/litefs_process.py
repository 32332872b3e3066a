"""The node's LiteFS process: starts and restarts it, and publishes the state of its mount. Never blocks.

Each call of `ensure_running` continues this cycle:

1. No process runs. The old lease is returned, the old mount removed, and `DatabaseRepair` prepares the databases.
2. LiteFS runs, and a `MountWatch` observes it.
3. The mount works, and is marked as up in the node file. The application may use it.
4. LiteFS is killed or exits. The mount is marked as down, and step 1 follows.
"""

import logging
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.ipc.node_file import HEARTBEAT, NodeFileWriter, boottime_ns
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.processes.children import Backoff, ChildProcess, ProcessManager
from litefs_django.supervisor.processes.database_repair import DatabaseRepair
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.processes.mount_cleanup import MountCleanup
from litefs_django.supervisor.processes.mount_watch import MountReport, MountWatch
from litefs_django.supervisor.supervisor_config import Command, SupervisorConfig
from litefs_django.system import system_calls, unix_socket
from litefs_django.system.errors import ProcessFailed, SupervisorError
from litefs_django.system.mount_table import is_mounted

logger = logging.getLogger(__name__)

_GRACE = 1.0  # seconds; LiteFS stops within a few ms unless its lease service hangs
_EXIT_TIMEOUT = 4.0  # seconds for SIGTERM, SIGKILL and the abort of the mount when the node stops
_UNMOUNT_TIME = 1.0  # seconds for unmounting when the node stops
_LOG_DELAY = 0.5  # seconds after LiteFS's exit in which its last lines arrive
_READ_TIME = 0.1  # seconds for the last read of the mount; if LiteFS hangs, that read ends when it exits

# LiteFS's exit codes.
_CANNOT_UNMOUNT = 1  # after SIGTERM
_FATAL = 99  # it has failed in a transaction

# LiteFS logs these errors and continues (store.go, monitorLease).
_NOT_RECOVERED = b"state change recovery error"
_STOPS = b"store closed"
_UNMOUNTED = b"invalid argument"
_FAILED_COMMIT = b"panic in handler"
_HANDOFF = b"acquiring existing lease from handoff"  # no error: a switchover to this node
# LiteFS logs these lines just before it becomes the primary, and just after it has stopped being one.
_PROMOTED = re.compile(rb"msg\W+[0-9A-F]{16}: primary lease acquired")
_DEMOTED = re.compile(rb"msg\W+[0-9A-F]{16}: exiting primary")


class LiteFSProcess:
    """Keeps LiteFS running and the node file up to date. Calls `wake`, from another thread, when the mount changes."""

    def __init__(
        self,
        config: SupervisorConfig,
        children: ProcessManager,
        node_file: NodeFileWriter,
        commit_locks: CommitLocks,
        wake: Callable[[], None],
        lease: LeaseProcess,
    ) -> None:
        self._config = config
        self._children = children
        self._node_file = node_file
        self._commit_locks = commit_locks
        self._wake = wake
        self.lease = lease
        self._cleanup = MountCleanup(config, children)

        # The current process. Only the main thread changes these, and `_handle_exit` resets them.
        self._litefs: ChildProcess | None = None
        self._pidfd: int | None = None  # for `kill`; unlike a pid, it is never reused by another process
        self._mount_watch: MountWatch | None = None
        self._is_up = False  # the application may use the mount

        # The processes so far. Only the main thread changes these.
        self._was_ever_up = False  # until then, a failed start ends litefs_run
        self._was_synced = False  # the last process has joined its cluster
        self._failed_at: float | None = None  # when LiteFS exited without ever having been up
        self.restarts = 0

        # Other threads assign these, too.
        self._was_killed = False  # since the last start
        self._backoff = Backoff()
        self._suspended_until = 0.0
        self.handoff_at = 0.0  # when LiteFS last got the lease by a switchover

        # It uses the callbacks only after its `start`.
        self.repair = DatabaseRepair(config, self._raw_report, self._restart, wake)

    @property
    def mount_report(self) -> MountReport:
        return self._mount_watch.report if self._mount_watch and self._is_up else MountReport()

    @property
    def generation(self) -> int:
        return self._node_file.generation

    @property
    def pid(self) -> int | None:
        """The id of the current process. Thread-safe."""
        litefs = self._litefs
        return litefs.pid if litefs else None

    def lease_status(self) -> LeaseStatus | None:
        """Ask the lease process, which may block. Return None if it does not answer."""
        return self.lease.status()

    def _raw_report(self) -> MountReport:
        """Return the state of the mount, also while it is not up for the application. Thread-safe."""
        watch = self._mount_watch
        return watch.report if watch else MountReport()

    def ensure_running(self) -> None:
        """Start or restart LiteFS if necessary. Raise SupervisorError if it refuses to start."""
        returncode = self._handle_exit()
        self._check_first_start(returncode)
        if self._failed_at is not None:
            # The log has yet to show whether another start could help.
            return
        if self._litefs is None:
            self._start_when_prepared()
        elif self._was_killed:
            # With a disk that hangs, LiteFS cannot exit.
            self._is_up = False
            self._node_file.mark_mount_down()
        elif self._mount_watch is None:
            # `_start` ran out of descriptors or threads.
            self._observe(self._litefs)
        else:
            self._publish_mount_state(self._litefs, self._mount_watch)

    def _start_when_prepared(self) -> None:
        """Do the next preparation for a start, and start LiteFS after the last one. Each can take several calls."""
        if not self._may_start:
            return
        is_unmounted = self._cleanup.unmount()
        if not is_unmounted:
            return
        are_databases_ready = self.repair.prepare_start()
        if not are_databases_ready:
            return
        has_new_locks = self._commit_locks.renew()
        if has_new_locks:
            self._start()

    def _publish_mount_state(self, litefs: ChildProcess, watch: MountWatch) -> None:
        """Mark the mount as up in the node file once it works. Stop LiteFS if another process has unmounted it."""
        if self._is_up and not watch.report.is_up and not is_mounted(self._config.mount_path):
            # No commit is confirmed from now on.
            self._node_file.mark_mount_down()
            if not litefs.is_stopping:
                logger.error("%s was unmounted by another process, restarting LiteFS", self._config.mount_path)
            litefs.stop(_GRACE)
        elif watch.report.is_up and not self.repair.is_copying:
            if watch.report.is_synced:
                self._was_synced = True
            if not self._is_up:
                self._is_up = True
                self._was_ever_up = True
                self._node_file.mark_mount_up()
                logger.info("LiteFS mounted on %s", self._config.mount_path)

    @property
    def _may_start(self) -> bool:
        return self.lease.can_start_litefs and self._backoff.may_start and time.monotonic() >= self._suspended_until

    def _check_first_start(self, returncode: int | None) -> None:
        """Raise SupervisorError after a failed first start, unless the reason is a damaged database.

        Only LiteFS's last lines show the reason. `_failed_at` is set while they may still arrive.
        """
        if not self._was_ever_up and returncode is not None and returncode > 0 and returncode != _FATAL:
            self._failed_at = time.monotonic()
        if self.repair.findings.refusal is not None:
            self._failed_at = None
        if self._failed_at is not None and time.monotonic() > self._failed_at + _LOG_DELAY:
            raise ProcessFailed("LiteFS cannot start.", "litefs")

    def is_surely_replica(self) -> bool:
        """Return True if LiteFS does not run or its mount says that it is a replica. Blocks while the mount hangs."""
        watch = self._mount_watch
        return watch is None or watch.is_surely_replica()

    def blocked_since(self) -> float | None:
        """Return time.monotonic() at the start of the current read of the mount, or None. Thread-safe."""
        watch = self._mount_watch
        return watch.blocked_since if watch else None

    def kill(self) -> None:
        """Send SIGKILL. Thread-safe."""
        self._was_killed = True
        pidfd = self._pidfd
        # Without a descriptor, `_abort_if_stuck` sends the signal in the main thread.
        if pidfd is not None:
            with suppress(OSError):  # already exited
                system_calls.send_signal(pidfd, signal.SIGKILL)

    def _restart(self) -> None:
        """Send SIGKILL, and start LiteFS again without a delay. Thread-safe."""
        self._backoff = Backoff()
        self.kill()

    def suspend(self, seconds: float) -> None:
        """Send SIGKILL, and do not start LiteFS again for this long. Thread-safe."""
        self._suspended_until = time.monotonic() + seconds
        self.kill()

    def stop(self) -> Iterator[str]:
        """Stop LiteFS and unmount. Yield the status.

        Take the commit locks first: LiteFS loses a commit that is in flight when it stops.
        """
        self._node_file.mark_mount_down()
        if self._mount_watch is not None:
            # LiteFS cannot unmount while a file is open.
            self._mount_watch.stop(_READ_TIME)
        if self._litefs is not None:
            if not self._was_synced:
                # LiteFS ignores SIGTERM until it has joined its cluster (cmd/litefs/main.go). It has no writers yet.
                logger.info("LiteFS has not joined its cluster and ignores SIGTERM, killing it")
                self._litefs.send_signal(signal.SIGKILL)
            deadline = time.monotonic() + _EXIT_TIMEOUT
            while self._litefs is not None:
                self._litefs.stop(_GRACE)
                yield "stopping LiteFS"
                returncode = self._handle_exit()
                if returncode == _CANNOT_UNMOUNT:
                    logger.warning("another process has open files on the mount, unmounting anyway")
                if returncode is None and self._litefs.is_gone and time.monotonic() > deadline:
                    logger.error("LiteFS has not exited after SIGKILL, stopping without it. Its disk may hang")
                    break
        deadline = time.monotonic() + _UNMOUNT_TIME
        while True:
            is_unmounted = self._cleanup.unmount()
            if is_unmounted or time.monotonic() >= deadline:
                return
            yield f"unmounting {self._config.mount_path}"

    def _start(self) -> None:
        # `kill` may have been called without a process.
        self._was_killed = False
        self._node_file.set_role(is_primary=False)
        command = self.repair.take_command()
        try:
            for file in self._config.data_path.glob("dbs/*/ltx/*.tmp"):
                # LiteFS was killed while it wrote this transaction, and never deletes it.
                file.unlink()
            self._litefs = self._spawn(command)
        except OSError as error:
            if not self._was_ever_up:
                raise SupervisorError(f"Cannot start LiteFS: {error}.") from error
            logger.error("cannot start LiteFS: %s", error)
            self._backoff.record_exit(time.monotonic())
            return
        if self._was_ever_up:
            self.restarts += 1
        self._was_synced = False
        self._observe(self._litefs)

    def _spawn(self, command: Command) -> ChildProcess:
        """Start the process. It finds the lease process where it expects Consul. Raise OSError."""
        with unix_socket.address_of(self._config.lease.path) as (address, directory):
            # Consul's client would use HTTP_PROXY for the socket, too.
            environment = {"CONSUL_HTTP_ADDR": f"unix://{address}", "NO_PROXY": "*", "no_proxy": "*"}
            return self._children.start(
                "litefs", command, environment=environment, descriptors=[directory], on_line=self._check_line
            )

    def _observe(self, litefs: ChildProcess) -> None:
        """Open the descriptor for `kill`, and start to watch the mount. Can be repeated after an error."""
        if self._pidfd is None:
            self._pidfd = system_calls.open_process(litefs.pid)
        config = self._config
        self._mount_watch = MountWatch(
            config.mount_path, config.databases, self._wake, self._node_file.is_replaced, self._is_lease_elsewhere
        ).start()

    def _is_lease_elsewhere(self) -> bool:
        """Return True if a running lease process has given LiteFS no lease, and knows that another node has it."""
        node_file = self._node_file
        if node_file.lease_heartbeat_age > HEARTBEAT or node_file.deadline > boottime_ns():
            return False
        return node_file.is_replaced(self._config.name)

    def _check_line(self, line: bytes) -> None:
        """React to a line that LiteFS has logged. Called in the thread that reads its output."""
        self.repair.findings.on_line(line)
        litefs = self._litefs
        # A LiteFS that stops unmounts first. Then it cannot clear the kernel's cache, and recovers at its next start.
        is_stopping = _STOPS in line or (_UNMOUNTED in line and (litefs is None or litefs.is_stopping))
        if _HANDOFF in line:
            self.handoff_at = time.monotonic()
        elif _PROMOTED.search(line):
            self._node_file.set_role(is_primary=True)
        elif _DEMOTED.search(line):
            self._node_file.set_role(is_primary=False)
        elif _NOT_RECOVERED in line and not is_stopping:
            # The disk is full, and the last transactions are still in the WAL. LiteFS continues without them: the next
            # transactions would damage the database file. After a restart, LiteFS first writes the WAL into it.
            logger.error("LiteFS could not write its last transactions into the database file, restarting it")
            self.kill()
        elif _FAILED_COMMIT in line and not self._was_killed:
            # SQLite acknowledges this commit and all later ones, but LiteFS does not replicate them. After a restart,
            # the database is as it was before this commit.
            logger.error(
                "LiteFS failed in a commit, restarting it. Do not run VACUUM: LiteFS fails if a database shrinks"
            )
            self.kill()

    def _handle_exit(self) -> int | None:
        """Clean up if LiteFS has exited since the last call. Then return its exit code, negative for a signal."""
        if self._litefs is None:
            return None
        if self._litefs.returncode is None:
            self._abort_if_stuck(self._litefs)
            return None
        self._node_file.mark_mount_down()
        self.lease.release_lease()
        litefs = self._litefs
        self._litefs = None
        self._cleanup.record_exit()
        # Hide the descriptor from `kill` before it is closed.
        pidfd = self._pidfd
        self._pidfd = None
        if pidfd is not None:
            os.close(pidfd)
        self._is_up = False
        if self._mount_watch is not None:
            self._mount_watch.stop(_READ_TIME)
            self._mount_watch = None
        self._backoff.record_exit(litefs.start_time)
        logger.log(logging.WARNING if litefs.returncode else logging.INFO, "LiteFS exited: %s", litefs.exit_reason)
        return litefs.returncode

    def _abort_if_stuck(self, litefs: ChildProcess) -> None:
        """Abort the mount if SIGKILL does not end LiteFS: it can wait for a page that it has to write itself."""
        if self._was_killed:
            litefs.stop(0)
        # For a process that still runs, `is_gone` means that SIGKILL had no effect.
        if litefs.is_gone:
            self._cleanup.abort_once()
