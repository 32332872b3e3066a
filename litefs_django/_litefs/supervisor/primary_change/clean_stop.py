"""Steps of a clean stop that preserve acknowledged transactions. Each gives up after a timeout."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future, as_completed
from dataclasses import dataclass
from functools import partial

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.errors import LiteFSApiError, LiteFSError
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.supervisor.commit_locks import CommitLocks
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.node_file import HEARTBEAT
from litefs_django._litefs.system.threads import run_in_thread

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
_EXIT_TIME = 0.5  # seconds of LITEFS_TIME for LiteFS to exit


@dataclass(frozen=True)
class CleanStop:
    """Generators that yield the status. The work runs in threads; `wake` is called when it is done."""

    config: SupervisorConfig
    switchovers: SwitchoverCoordinator
    litefs: LiteFSProcess
    commit_locks: CommitLocks
    wake: Callable[[], None]

    def step_down(self, timeout: float, defect: str) -> Generator[str, None, None]:
        """Make another node the primary while the application still serves."""
        if self.config.is_elected and self.config.others and self.litefs.mount_report.is_primary:
            step_down = partial(self.switchovers.step_down, timeout - _LEAVE_TIME, defect)
            yield from self._wait_for(step_down, timeout, "handing the lease to another node")
            last_request = time.monotonic() + _LAST_REQUESTS
            while time.monotonic() < last_request:
                yield "finishing forwarded requests"

    def stop_litefs(self, deadline: float) -> Generator[str, None, None]:
        """Stop LiteFS without losing a commit. A large transaction may need all the time until `deadline`."""
        if self.litefs.mount_report.is_up:
            yield from self._block_commits(deadline - _MIN_REPLICATION_TIMEOUT - _EXIT_TIME)
        if self.litefs.mount_report.is_primary and self.config.others:
            time_left = deadline - _EXIT_TIME - time.monotonic()
            yield from self._replicate(max(_MIN_REPLICATION_TIMEOUT, time_left))
        yield from self.litefs.stop()

    def _block_commits(self, deadline: float) -> Generator[str, None, None]:
        """Take all commit locks: processes outside of litefs_run may be writing, for instance a shell."""
        timeout = min(max(_MIN_COMMIT_TIMEOUT, deadline - time.monotonic()), _MAX_COMMIT_TIMEOUT)

        def take() -> None:
            missing = self.commit_locks.take(timeout, permanently=True)
            if missing:
                logger.warning("timed out waiting for a commit: %s", ", ".join(missing))

        yield from self._wait_for(take, timeout + HEARTBEAT, "waiting for commits in flight")

    def _replicate(self, timeout: float) -> Generator[str, None, None]:
        """Wait until another node has all transactions. Others are lost when a new primary is elected."""

        def replicate() -> None:
            positions = self.config.peers.client(self.config.name, timeout).positions()
            if not _wait_until_replicated(positions, self.config.peers, self.config.others, timeout):
                logger.warning("no other node confirmed that it has all transactions of this node")

        yield from self._wait_for(replicate, timeout + HEARTBEAT, "waiting for replication")

    def _wait_for(self, work: Callable[[], None], timeout: float, status: str) -> Generator[str, None, None]:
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


def _wait_until_replicated(
    positions: Mapping[str, Position], peers: Peers, names: Sequence[str], timeout: float
) -> bool:
    """Return True once one of the nodes has these positions, by database; False if none answers."""
    deadline = time.monotonic() + timeout

    def has_all(name: str) -> bool:
        while True:
            left = deadline - time.monotonic()
            if left <= 0:
                return False
            try:
                theirs = peers.client(name, min(left, _ANSWER_TIMEOUT)).positions()
            except LiteFSApiError:
                return False
            if positions.items() <= theirs.items():
                return True
            time.sleep(_POLL_INTERVAL)

    futures = [run_in_thread(partial(has_all, name)) for name in names]
    try:
        return any(future.result() for future in as_completed(futures, timeout))
    except TimeoutError:
        return False
