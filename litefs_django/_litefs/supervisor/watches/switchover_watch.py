"""Problems that make a primary hand its role to another node by itself."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence

from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.system.threads import Loop

logger = logging.getLogger(__name__)

_INTERVAL = 1.0  # seconds between two checks


class SwitchoverWatch(ABC):
    """Calls `check` every second in a thread, since it may block. Only for nodes that elect their primary."""

    name: str  # of the thread

    def __init__(
        self, config: SupervisorConfig, switchovers: SwitchoverCoordinator, is_primary: Callable[[], bool]
    ) -> None:
        self._config = config
        self._switchovers = switchovers
        self._is_primary = is_primary
        self._logged: set[str] = set()  # since the problem began

    def start(self) -> None:
        Loop(self.name, self.check, _INTERVAL).start()

    @abstractmethod
    def check(self) -> None:
        """Call `_switch_over` if this node is the primary and has the problem."""

    def _switch_over(self, problem: str, find_nodes: Callable[[], Sequence[str]]) -> bool:
        """Make the most advanced of these nodes the primary. Return False, and log the reason, if that fails."""
        try:
            name = self._switchovers.most_advanced(find_nodes())
            self._log_once(f"{problem}, making {name} the primary")
            self._log_once(self._switchovers.promote(name, self._log_once))
        except (LiteFSError, OSError, RuntimeError) as error:  # OSError, RuntimeError: out of descriptors or threads
            self._log_once(f"{problem}, still the primary: {error}")
            return False
        return True

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            logger.warning(text)
