"""Fencing: no commit and no primary without a valid lease (../../cluster/election/DESIGN.md, 'Stepping down').

LiteFS becomes a replica when its lease service tells it to. But it waits without a timeout for a service that hangs
(LiteFS v0.5.14, consul.go, Renew), and does not react while it is stopped. Then the fence kills it.
"""

import logging
import time

from litefs_django.cluster.raft.rules.timing import LeaseTimes
from litefs_django.ipc.node_file import NodeFileWriter, boottime_ns
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.watch import Watch
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

NO_LEASE = 0  # as the deadline in the node file

# Seconds.
_HEARTBEAT_TIMEOUT = 0.5  # after which the lease process, which contains the relay, counts as hung
_INTERVAL = 0.1  # between two checks
_REPLICA_INTERVAL = 0.3  # the same without a lease; a new one needs no guard for longer than that
_SHORT_INTERVAL = 0.01  # the same while commits are blocked
_LOCK_TIMEOUT = 0.01  # short, so that a commit that hangs cannot delay the kill
_MOUNT_TIMEOUT = 0.1  # for LiteFS to show its role before it is killed
_ROLE_DELAY = 1.0  # until a new role is known here: 0.2 s, more on a loaded machine


class Fence(Watch):
    """Watches the lease and the lease process. Stop it only after LiteFS has exited.

    Before the lease expires, it blocks commits, since LiteFS would lose one in flight when it becomes a replica. If
    LiteFS remains the primary, it sends SIGKILL. It also blocks commits while the lease process is down or
    hangs: nothing is replicated then.

    `ttl` is that of the shortest lease. `commit_locks` must not be shared.

    Deadlines and heartbeats come from the node file, in nanoseconds of CLOCK_BOOTTIME. Only
    `_primary_without_lease_since`, which is never compared with them, is in time.monotonic().
    """

    name = "fence"
    interval = 0.0

    def __init__(self, ttl: float, commit_locks: CommitLocks, node_file: NodeFileWriter, litefs: LiteFSProcess) -> None:
        self._times = LeaseTimes(ttl)
        self._commit_locks = commit_locks
        self._node_file = node_file
        self._litefs = litefs
        self._primary_without_lease_since: float | None = None
        self._enforced_deadline: int | None = None  # the last one for which LiteFS has stepped down or was killed
        self._holds_commit_locks = False
        self._lease_process_ended = 0  # only a later heartbeat counts; the main thread sets this

    def record_lease_process_exit(self) -> None:
        """Block commits until the next lease process sends a heartbeat. Returns at once."""
        self._lease_process_ended = boottime_ns()
        self._loop.wake()

    def check(self) -> None:
        # The short interval remains if the step raises an error.
        self._loop.interval = _SHORT_INTERVAL
        self._loop.interval = self._step()

    def _step(self) -> float:
        """Check once. Return the seconds until the next check."""
        deadline = self._node_file.deadline
        left = deadline / 1e9 - boottime_ns() / 1e9
        problem = self._problem(left)
        needs_guard = deadline not in (NO_LEASE, self._enforced_deadline)
        if not needs_guard or not problem:
            if self._holds_commit_locks:
                self._commit_locks.release()
                self._holds_commit_locks = False
            self._kill_primary_without_lease(is_expired=left < 0)
            if deadline == NO_LEASE:
                return _REPLICA_INTERVAL
            # Commits must be blocked on time: LiteFS steps down 50 ms later.
            until_blocking = left - self._times.commit_lock_margin
            return max(until_blocking, _SHORT_INTERVAL) if 0 < until_blocking < _INTERVAL else _INTERVAL
        if left <= self._times.margin + _MOUNT_TIMEOUT:
            self._enforce(deadline)
        else:
            if not self._holds_commit_locks:
                logger.warning("%s, blocking commits", problem)
            self._holds_commit_locks = True
            self._commit_locks.take(_LOCK_TIMEOUT)
        return _SHORT_INTERVAL

    def _problem(self, left: float) -> str:
        """Return the reason to block commits, `left` seconds before the deadline; "" if there is none."""
        if self._node_file.lease_heartbeat <= self._lease_process_ended:
            return "lease process ended"
        if self._node_file.lease_heartbeat_age > _HEARTBEAT_TIMEOUT:
            return "lease process not responding"
        if not self._node_file.is_confirmed:
            return "disconnected from a majority of nodes"
        return "lease not renewed in time" if left <= self._times.commit_lock_margin else ""

    def _kill_primary_without_lease(self, *, is_expired: bool) -> None:
        """Kill a LiteFS that got its lease too late, for instance from a lease process that had been suspended."""
        if not (is_expired and self._litefs.mount_report.is_primary):
            self._primary_without_lease_since = None
        elif self._primary_without_lease_since is None:
            self._primary_without_lease_since = time.monotonic()
        elif time.monotonic() > self._primary_without_lease_since + _ROLE_DELAY:
            logger.error("LiteFS is primary without a lease, killing it")
            self._litefs.kill()
            self._primary_without_lease_since = None

    def _enforce(self, deadline: int) -> None:
        """Kill LiteFS unless it is a replica by now, or the lease was renewed."""
        timeout = max(0.0, deadline / 1e9 - self._times.margin - boottime_ns() / 1e9)
        try:
            is_replica = run_in_thread(self._litefs.is_surely_replica).result(timeout)
        except OSError, RuntimeError:
            # The mount is too slow, or this process is out of descriptors or threads. LiteFS may be the primary.
            is_replica = False
        if self._node_file.deadline != deadline:
            return
        if not is_replica:
            logger.error("LiteFS is still primary shortly before its lease expires, killing it")
            self._litefs.kill()
        self._enforced_deadline = deadline
