"""Changes of primary that start on this node: on request, and before the node stops."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from litefs_django._litefs.errors import LiteFSApiError, SupervisorError
from litefs_django._litefs.peers.control import CATCH_UP_TIMEOUT, ask_primary
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.raft.rules.layout import Layout, is_clearly_less
from litefs_django._litefs.supervisor.commit_locks import CommitLocks
from litefs_django._litefs.supervisor.primary_change import HOW_TO_CHANGE_FIXED_PRIMARY
from litefs_django._litefs.supervisor.primary_change.switchover import REQUEST_TRIPS, Switchover, SwitchoverTimeouts
from litefs_django._litefs.supervisor.processes.lease_process import LeaseProcess
from litefs_django._litefs.supervisor.processes.on_primary import OnPrimaryCommands
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.threads import call_for_each

logger = logging.getLogger(__name__)

# A Consul that hangs delays the handoff by up to the TTL of LiteFS's session (10 s). Commits stay blocked until then.
WITH_CONSUL = SwitchoverTimeouts(leave=16.0)
_ANSWER_TIMEOUT = 1.0
_RETRY_INTERVAL = 0.25
_KILL_TIMEOUT = 2.0  # seconds until killed commands have ended


class SwitchoverCoordinator:
    """Runs one switchover at a time. `promote` and `step_down` block: call them in a thread."""

    def __init__(
        self,
        config: SupervisorConfig,
        commit_locks: CommitLocks,
        commands: OnPrimaryCommands,
        lease: LeaseProcess | None,
    ) -> None:
        self._config = config
        self._commit_locks = commit_locks
        self._commands = commands
        self._lease = lease
        self._switchover_lock = threading.Lock()
        self.is_stopping = False

    def begin_stop(self) -> None:
        """Refuse requests from now on. Cancel a requested switchover unless LiteFS is already handing over."""
        self.is_stopping = True

    def promote(
        self,
        name: str,
        report: Callable[[str], None],
        *,
        is_forwarded: bool = False,
        is_automatic: bool = True,
        catch_up: float = CATCH_UP_TIMEOUT,
    ) -> str:
        """Make node `name` the primary. Return a message, or raise SupervisorError.

        Wait up to `catch_up` seconds for a node that lags. If another node is the primary, forward the request to its
        supervisor (Raft only), with `is_automatic` False if an admin has chosen the node.
        """
        this, names = self._config.name, self._config.peers.urls
        if name not in names:
            raise SupervisorError(f'{name!r} is not one of LITEFS["NODES"]: {", ".join(sorted(names))}.')
        primary = self._find_primary()
        if primary == name and (info := self._config.peers.find_info(name, _ANSWER_TIMEOUT)) and info.is_primary:
            return f"{name} is already the primary."
        if not self._config.is_elected:
            raise SupervisorError(HOW_TO_CHANGE_FIXED_PRIMARY.format(primary=primary or "the primary", name=name))
        if primary is None:
            raise SupervisorError("There is no primary now. litefs_status shows the reason.")
        if primary != this:
            if not self._config.has_relay or is_forwarded:
                raise SupervisorError(f'{this} is not the primary. Run "manage.py litefs_promote {name}" on {primary}.')
            return ask_primary(self._config.peers, primary, name, report, catch_up, is_automatic=is_automatic)
        if self.is_stopping:
            raise SupervisorError(f"{this} is stopping.")
        return self._switch_over(name, report, catch_up)

    def _switch_over(self, name: str, report: Callable[[str], None], catch_up: float) -> str:
        if name not in self._members([name]):
            raise SupervisorError(f"{name} is not a member. Run first: manage.py litefs_members --add {name}")
        if not self._switchover_lock.acquire(blocking=False):
            raise SupervisorError("Another switchover is in progress.")
        timeouts = replace(WITH_CONSUL if self._config.lease is None else SwitchoverTimeouts(), catch_up=catch_up)
        timeouts = timeouts.at_distance(self._distance(name))
        switchover = Switchover(self._config, self._commit_locks, timeouts, report, lambda: self.is_stopping)
        try:
            if self._config.on_primary:
                switchover.wait_until_ready(name)
                self._stop_commands(switchover, report)
            switchover.to(name)
        finally:
            self._commit_locks.release()
            self._commands.resume()
            self._switchover_lock.release()
        return f"{name} is the primary now."

    def _stop_commands(self, switchover: Switchover, report: Callable[[str], None]) -> None:
        """Stop the --on-primary commands while they can still write. Raise SupervisorError if that fails."""
        self._commands.pause()
        report("waiting for the --on-primary commands to end")
        switchover.wait_while(
            lambda: "they are still running" if self._commands.are_running else "",
            self._config.command_timeout + _KILL_TIMEOUT,
            "the --on-primary commands to end",
        )

    def step_down(self, timeout: float) -> None:
        """Make the best replica the primary before this node stops.

        Try again if that fails, for instance because a node answers slowly. Raise SupervisorError after `timeout`
        seconds, unless LiteFS is already handing over, or if no node can become the primary.
        """
        deadline = time.monotonic() + timeout
        if not self._switchover_lock.acquire(timeout=timeout):
            raise SupervisorError("Timed out waiting for another switchover.")
        try:
            while not self._try_to_step_down(deadline):
                time.sleep(_RETRY_INTERVAL)
        finally:
            self._switchover_lock.release()

    def _try_to_step_down(self, deadline: float) -> bool:
        name = self.best_successor(self._members(self._config.others))
        left = deadline - time.monotonic()
        timeouts = SwitchoverTimeouts().at_distance(self._distance(name))
        timeouts = replace(timeouts, catch_up=left, arrive=left)
        switchover = Switchover(
            self._config, self._commit_locks, timeouts, logger.info, lambda: time.monotonic() > deadline
        )
        try:
            switchover.to(name)
        except SupervisorError as error:
            if switchover.is_undecided or time.monotonic() > deadline:
                raise
            logger.warning(str(error))
            return False
        finally:
            if not switchover.is_undecided:
                self._commit_locks.release()
        logger.info("%s is the primary now", name)
        return True

    def _lease_status(self) -> LeaseStatus | None:
        return self._lease.status() if self._lease is not None else None

    def _members(self, names: Iterable[str]) -> list[str]:
        """Return the members among these nodes. Without Raft, return all."""
        status = self._lease_status()
        return [name for name in names if status is None or name in status.members]

    def _distance(self, name: str) -> float:
        status = self._lease_status()
        return status.layout.distance(self._config.name, name, 0.0) if status else 0.0

    def best_successor(self, names: Sequence[str]) -> str:
        """Return a preferred replica, of these a near one, and of these the one with the most transactions.

        Raise SupervisorError if none can become the primary.
        """
        status = self._lease_status()
        layout, successors = (status.layout, status.successors) if status else (Layout(), [])
        timeout = _ANSWER_TIMEOUT + REQUEST_TRIPS * layout.farthest(self._config.name)
        best = layout.best_primaries([name for name in names if name in successors])
        distances = {name: layout.distance(self._config.name, name) for name in best}
        near = [name for name in best if not is_clearly_less(min(distances.values()), distances[name])]
        for group in (near, [name for name in names if name not in near]):
            counts = call_for_each(group, partial(self._count_transactions, timeout=timeout), 2 * timeout)
            if able := [name for name in counts if counts[name] >= 0]:
                return max(able, key=counts.__getitem__)
        raise SupervisorError("No other node can become the primary now.")

    def _count_transactions(self, name: str, timeout: float) -> int:
        """Return the sum of the TXIDs of all databases; -1 if the node cannot become the primary."""
        client = self._config.peers.client(name, timeout)
        try:
            info = client.info()
            if info.candidate and info.primary == self._config.name:
                return sum(position.txid for position in client.positions().values())
        except LiteFSApiError as error:
            if isinstance(error.__cause__, TimeoutError):
                return 0  # it is busy, and may answer the next time
        return -1

    def _find_primary(self) -> str | None:
        try:
            info = self._config.peers.client(self._config.name, _ANSWER_TIMEOUT).info()
        except LiteFSApiError as error:
            raise SupervisorError(f"LiteFS on this node does not answer. {error}") from error
        return self._config.name if info.is_primary else info.primary
