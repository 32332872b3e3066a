"""Switchover to a node with a higher PRIORITY, or with which writes are much faster (Raft only)."""

from __future__ import annotations

import math
import time

from litefs_django._litefs.health.supervisor_status import ask_status
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.primary_change.preference import Preference
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches.switchover_watch import SwitchoverWatch
from litefs_django._litefs.system.file_lock import is_migrating
from litefs_django._litefs.system.threads import call_for_each

_ANSWER_TIMEOUT = 3.0  # seconds


class BetterPrimaryWatch(SwitchoverWatch):
    """Runs on each node, to remember which nodes have lost the role.

    `waits` are the seconds until each better node may get it, while this node is the primary.
    """

    name = "better-primary-watch"

    def __init__(self, config: SupervisorConfig, switchovers: SwitchoverCoordinator, litefs: LiteFSProcess) -> None:
        super().__init__(config, switchovers, litefs)
        self.waits: dict[str, float] = {}
        self._preference = Preference()
        self._chosen_at: float | None = None
        self._migrated_at = -math.inf

    @property
    def is_chosen(self) -> bool:
        return self._chosen_at is not None

    def keep_role(self) -> None:
        """Keep the role until another node has it: an admin has chosen this node."""
        self._chosen_at = time.monotonic()

    def exclude_running_nodes(self) -> None:
        """Hand the role only to nodes that restart after now: this one has taken it for migrations that they lack."""
        self._migrated_at = time.monotonic()

    def check(self) -> None:
        report = self._litefs.mount_report
        if report.has_primary and (primary := self._config.name if report.is_primary else report.primary):
            self._preference.observe_primary(primary, time.monotonic())
            if not report.is_primary and self._chosen_at is not None and report.time > self._chosen_at:
                self._chosen_at = None
        status = self._litefs.lease.status() if self._litefs.lease and self._may_hand_over() else None
        self.waits = self._preference.waits(self._find_better(status) if status else (), time.monotonic())
        if not self.waits:
            self._logged.clear()
        if status is None or not (due := [name for name, wait in self.waits.items() if not wait]):
            return
        name = status.layout.best_primaries(due)[0]
        has_priority = status.layout.priority(name) > status.layout.priority(self._config.name)
        reason = f"{name} has a higher PRIORITY" if has_priority else f"writes are faster with {name}"
        if not self._may_hand_over():
            return
        if self._switch_over(reason, lambda: [name]):
            self.waits = self._preference.waits((), time.monotonic())  # the role can return before the next check
        else:
            self._preference.count_loss(name, time.monotonic())

    def _may_hand_over(self) -> bool:
        config = self._config
        return self._may_switch_over and not self.is_chosen and not is_migrating(config.run_path, config.databases)

    def _find_better(self, status: LeaseStatus) -> list[str]:
        """Return the nodes that are better and ready."""
        names = [name for name in status.successors if status.layout.prefers(name, self._config.name)]
        is_ready = call_for_each(names, self._is_ready, 2 * _ANSWER_TIMEOUT)
        return [name for name in names if is_ready.get(name)]

    def _is_ready(self, name: str) -> bool:
        status = ask_status(self._config.peers, name, _ANSWER_TIMEOUT)
        if not status.application or status.stopping or status.damaged or status.problems:
            return False
        if time.monotonic() - (status.uptime or 0.0) < self._migrated_at:
            return False
        if name not in self._config.applications:
            return True
        answer = self._ask(name, "readiness", _ANSWER_TIMEOUT)
        return answer is not None and answer < 500  # without LiteFSMiddleware, it is 404
