"""Steps of a clean stop that preserve acknowledged transactions. Each gives up after a timeout."""

import logging
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future, as_completed
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial

from litefs_django.ipc.node_file import HEARTBEAT
from litefs_django.ipc.unfinished_tasks import Drain
from litefs_django.litefs.positions import Positions
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django.supervisor.primary_change.view_wait import ViewWait
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system import systemd
from litefs_django.system.errors import LiteFSError
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

LITEFS_TIME = 2.0  # seconds of STOP_TIMEOUT for `stop_litefs`

_LEAVE_TIME = 1.0  # seconds for LiteFS to hand over its lease
# Seconds for requests that other nodes have forwarded to this node before it lost the primary role.
_LAST_REQUESTS = 0.5
_MIN_COMMIT_TIMEOUT = 0.5
_MAX_COMMIT_TIMEOUT = 1.5
_MIN_REPLICATION_TIMEOUT = 1.0
_ANSWER_TIMEOUT = 1.0
_POLL_INTERVAL = 0.01
_SPARE_TIME = 10.0  # seconds that systemd waits beyond STOP_TIMEOUT, as for the last upload of the backup
_EXIT_TIME = 0.5  # seconds of LITEFS_TIME for LiteFS to exit


@dataclass
class CleanStop:
    """The steps of a stop, as generators that yield the status. `wake` is called when a step's thread is done."""

    config: SupervisorConfig
    switchovers: SwitchoverCoordinator
    litefs: LiteFSProcess
    commit_locks: CommitLocks
    wake: Callable[[], None]
    # Never closed: once the node stops, no task may start.
    _drains: ExitStack = field(default_factory=ExitStack, init=False)
    # The first step with time for it begins it, and `step_down` ends it.
    _views: ViewWait | None = field(default=None, init=False)

    def let_work_finish(self) -> Generator[str]:
        """Serve until the slow views, the tasks and the cron jobs have ended. STOP_TIMEOUT begins after this step.

        Only systemd can be asked for more time. Docker or Kubernetes would kill the node, and cause a failover.
        """
        has_time = bool(systemd.take_address())
        # Without a handover, the server's own stop waits for the views.
        if has_time and self._may_hand_over():
            self._views = ViewWait(self.config.run_path)
            yield from self._let_finish(self._views.find_earlier, self._views)
        drain = self._drains.enter_context(closing(Drain(self.config.run_path)))
        if has_time:
            yield from self._let_finish(drain.find_running, drain)
        if self._views is not None:
            yield from self._let_finish(self._views.find_slow, self._views)
            yield from self._let_finish(self._views.find_sockets, self._views)

    def _let_finish(self, find_running: Callable[[], str], wait: Drain | ViewWait) -> Generator[str]:
        while (running := find_running()) and not wait.is_late and self.switchovers.is_fit_to_wait():
            with suppress(OSError):  # systemd is busy; the next pass sends it again
                systemd.notify(f"EXTEND_TIMEOUT_USEC={(self.config.stop_timeout + _SPARE_TIME) * 1e6:.0f}")
            yield f"waiting for {running} to end"

    def _may_hand_over(self) -> bool:
        return self.config.is_elected and bool(self.config.others) and self.litefs.mount_report.is_primary

    def let_jobs_finish(self, deadline: float) -> Generator[str]:
        """Give cron jobs the time that the `--on-primary` commands have to stop."""
        drain = self._drains.enter_context(closing(Drain(self.config.run_path)))
        drain.hold_back_jobs()
        while drain.has_jobs() and self.litefs.mount_report.is_primary and time.monotonic() < deadline:
            yield "waiting for a cron job to end"

    def let_views_finish(self, deadline: float) -> Generator[str]:
        """Without more time from systemd, serve as usual for a part of STOP_TIMEOUT while earlier views run."""
        if self._views is not None or not self._may_hand_over():
            return
        try:
            self._views = ViewWait(self.config.run_path)
        except OSError:  # a cleaner of old files has removed the file; the stop must go on
            return
        while (running := self._views.find_earlier()) and self.switchovers.is_fit_to_wait():
            if time.monotonic() > deadline:
                return
            yield f"waiting for {running} to end"

    def step_down(self, timeout: float, defect: str) -> Generator[str]:
        """Make another node the primary while the application still serves."""
        if not self._may_hand_over():
            if self._views is not None:
                self._views.close()
            return
        step_down = partial(self._step_down, timeout - _LEAVE_TIME, defect)
        yield from self._run_in_background(step_down, timeout, "handing the lease to another node")
        last_request = time.monotonic() + _LAST_REQUESTS
        while time.monotonic() < last_request:
            yield "finishing forwarded requests"

    def _step_down(self, timeout: float, defect: str) -> None:
        with closing(self._views or ViewWait(self.config.run_path)) as views:
            self.switchovers.step_down(timeout, defect, views)

    def stop_litefs(self, deadline: float) -> Generator[str]:
        """Stop LiteFS without losing a commit. A large transaction may need all the time until `deadline`."""
        if self.litefs.mount_report.is_up:
            time_left = deadline - _MIN_REPLICATION_TIMEOUT - _EXIT_TIME - time.monotonic()
            timeout = min(max(_MIN_COMMIT_TIMEOUT, time_left), _MAX_COMMIT_TIMEOUT)
            block = partial(self._block_commits, timeout)
            yield from self._run_in_background(block, timeout + HEARTBEAT, "waiting for commits in flight")
        if self.litefs.mount_report.is_primary and self.config.others:
            timeout = max(_MIN_REPLICATION_TIMEOUT, deadline - _EXIT_TIME - time.monotonic())
            replicate = partial(self._replicate, timeout)
            yield from self._run_in_background(replicate, timeout + HEARTBEAT, "waiting for replication")
        yield from self.litefs.stop()

    def _block_commits(self, timeout: float) -> None:
        """Take all commit locks: processes outside of litefs_run may be writing, for instance a shell."""
        missing = self.commit_locks.take(timeout, permanently=True)
        if missing:
            logger.warning("timed out waiting for a commit: %s", ", ".join(missing))

    def _replicate(self, timeout: float) -> None:
        """Wait until another node has all transactions. Others are lost when a new primary is elected."""
        positions = self.config.peers.client(self.config.name, timeout).positions()
        has_all = partial(self._wait_for_replica, positions, time.monotonic() + timeout)
        replicas = [run_in_thread(partial(has_all, name)) for name in self.config.others]
        try:
            is_confirmed = any(replica.result() for replica in as_completed(replicas, timeout))
        except TimeoutError:
            is_confirmed = False
        if not is_confirmed:
            logger.warning("no other node confirmed that it has all transactions of this node")

    def _wait_for_replica(self, positions: Positions, deadline: float, name: str) -> bool:
        """Return True once a node has these positions; False at the deadline, or if it does not answer."""
        while (left := deadline - time.monotonic()) > 0:
            theirs = self.config.find_positions(name, min(left, _ANSWER_TIMEOUT))
            if theirs is None:
                return False
            if positions.items() <= theirs.items():
                return True
            time.sleep(_POLL_INTERVAL)
        return False

    def _run_in_background(self, work: Callable[[], None], timeout: float, status: str) -> Generator[str]:
        """Yield the status until the work is done, for at most `timeout` seconds. Log its error."""

        def log_error(future: Future[None]) -> None:
            if error := future.exception():
                logger.warning(str(error) if isinstance(error, LiteFSError | OSError) else repr(error))
            self.wake()

        future = run_in_thread(work)
        future.add_done_callback(log_error)
        deadline = time.monotonic() + timeout
        while not future.done() and time.monotonic() < deadline:
            yield status
