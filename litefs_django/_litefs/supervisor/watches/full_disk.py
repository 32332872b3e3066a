"""Switchover when the primary's disk is full: LiteFS would stay the primary and fail each write."""

from __future__ import annotations

from litefs_django._litefs.config.directories import is_disk_full, is_full
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask_node
from litefs_django._litefs.supervisor.watches.switchover_watch import SwitchoverWatch
from litefs_django._litefs.system.threads import call_for_each

_ANSWER_TIMEOUT = 3.0


class FullDiskWatch(SwitchoverWatch):
    """Checks the disk of DATA_PATH."""

    name = "full-disk-watch"
    _has_switched_over = False  # since the disk is full

    def check(self) -> None:
        if not is_disk_full(self._config.data_path):
            self._logged.clear()
            self._has_switched_over = False
        elif self._is_primary() and not self._switchovers.is_stopping:
            self._has_switched_over |= self._switch_over(
                f"disk full ({self._config.data_path})", self._nodes_with_space
            )

    def _nodes_with_space(self) -> list[str]:
        """Return the other nodes whose disk is not full. Raise SupervisorError if there are none.

        With Consul, supervisors cannot ask each other. There each node switches over only once until it has space
        again, so that full nodes do not pass the role around.
        """
        others = self._config.others
        if not self._config.has_relay:
            if self._has_switched_over:
                raise SupervisorError("All nodes may be full: this one became the primary again after a switchover.")
            return others
        has_space = call_for_each(others, self._has_space, _ANSWER_TIMEOUT)
        names = [name for name in others if has_space.get(name)]
        if not names:
            raise SupervisorError("No other node is known to have free space.")
        return names

    def _has_space(self, name: str) -> bool:
        try:
            status = ask_node(self._config.peers, name, "status", timeout=_ANSWER_TIMEOUT)
        except SupervisorError:
            return False
        space = status.get("free_space")
        return space is not None and not is_full(space)
