"""Problems that make a primary hand its role to another node by itself."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from http.client import HTTPException
from typing import ClassVar

from litefs_django._litefs.config.directories import is_disk_full, is_full
from litefs_django._litefs.errors import LiteFSError, SupervisorError
from litefs_django._litefs.health.supervisor_status import ask_status
from litefs_django._litefs.peers.applications import health_check
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.processes.database_repair import reports_no_damage
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watch import Watch
from litefs_django._litefs.system.threads import call_for_each

logger = logging.getLogger(__name__)

_ANSWER_TIMEOUT = 3.0  # seconds


class SwitchoverWatch(Watch):
    """`check` calls `_switch_over` if this node is the primary and has the problem. Only for an elected primary."""

    def __init__(self, config: SupervisorConfig, switchovers: SwitchoverCoordinator, litefs: LiteFSProcess) -> None:
        self._config = config
        self._switchovers = switchovers
        self._litefs = litefs
        self._logged: set[str] = set()  # since the problem began

    @property
    def _may_switch_over(self) -> bool:
        return self._litefs.mount_report.is_primary and not self._switchovers.is_stopping

    def _switch_over(self, problem: str, find_nodes: Callable[[], Sequence[str]]) -> bool:
        """Make the best of these nodes the primary. Return False, and log the reason, if that fails."""
        try:
            name = self._switchovers.best_successor(find_nodes())
            self._log_once(f"{problem}, making {name} the primary")
            self._log_once(self._switchovers.promote(name, self._log_once))
        except (LiteFSError, OSError, RuntimeError) as error:  # OSError, RuntimeError: out of descriptors or threads
            self._log_once(f"{problem}, still the primary: {error}")
            return False
        return True

    def _ask(self, name: str, check: str, timeout: float) -> int | None:
        """Return the status of a node's health check, or None if its server does not answer."""
        url, identity = self._config.applications[name], self._config.https_identity
        with suppress(OSError, HTTPException), health_check(url, check, timeout, identity) as response:
            return response.status
        return None

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            logger.warning(text)


class _StorageWatch(SwitchoverWatch):
    """Hands the role to a node that does not have the same problem with its data.

    With Consul, supervisors cannot ask each other. There each node switches over only once while it has the problem, so
    that nodes with the same problem do not pass the role around.
    """

    adjective: ClassVar[str]  # for a node with the problem
    no_better_node: ClassVar[str]
    _has_switched_over = False

    @abstractmethod
    def _find_problem(self) -> str:
        """Return this node's problem for the log; "" if there is none."""

    @abstractmethod
    def _is_better(self, name: str) -> bool:
        """Ask another node. Return True if it answers, and does not have the problem."""

    def check(self) -> None:
        if not (problem := self._find_problem()):
            self._logged.clear()
            self._has_switched_over = False
        elif self._may_switch_over:
            self._has_switched_over |= self._switch_over(problem, self._better_nodes)

    def _better_nodes(self) -> list[str]:
        others = self._config.others
        if not self._config.has_relay:
            if self._has_switched_over:
                raise SupervisorError(
                    f"All nodes may be {self.adjective}: this one became the primary again after a switchover."
                )
            return others
        is_better = call_for_each(others, self._is_better, _ANSWER_TIMEOUT)
        if names := [name for name in others if is_better.get(name)]:
            return names
        raise SupervisorError(self.no_better_node)


class FullDiskWatch(_StorageWatch):
    """With a full disk, LiteFS would stay the primary and fail each write."""

    name = "full-disk-watch"
    adjective = "full"
    no_better_node = "No other node is known to have free space."

    def _find_problem(self) -> str:
        return f"disk full ({self._config.data_path})" if is_disk_full(self._config.data_path) else ""

    def _is_better(self, name: str) -> bool:
        space = ask_status(self._config.peers, name, _ANSWER_TIMEOUT).free_space
        return space is not None and not is_full(space)


class DamagedPrimaryWatch(_StorageWatch):
    """Only a replica can replace its damaged database by a copy."""

    name = "damaged-primary-watch"
    adjective = "damaged"
    no_better_node = "The other nodes are damaged, too, or do not answer."

    def _find_problem(self) -> str:
        return "database damaged" if self._litefs.repair.is_damaged else ""

    def _is_better(self, name: str) -> bool:
        return reports_no_damage(self._config, name)
