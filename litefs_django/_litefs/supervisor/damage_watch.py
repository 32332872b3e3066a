"""Regular checks of the databases while LiteFS runs, and a switchover if the primary's copy is damaged."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from litefs_django._litefs.errors import LiteFSApiError, SupervisorError
from litefs_django._litefs.positions import Position
from litefs_django._litefs.supervisor.damage_check import Verdict, check
from litefs_django._litefs.supervisor.healing import Healer, reports_damage
from litefs_django._litefs.supervisor.primary_change import Switchovers
from litefs_django._litefs.supervisor.primary_watch import PrimaryWatch
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.threads import Loop, call_for_each

_MIN_PAUSE = 10.0  # seconds between two checks of a database
# The pause as a multiple of the last check's processor time: normally, and after LiteFS has failed to send a snapshot.
_PAUSE_FACTOR, _URGENT_PAUSE_FACTOR = 500, 10
_ANSWER_TIMEOUT = 3.0


class DamageWatch:
    """Checks each database in a thread, and reports to the healer. LiteFS only checks them when it starts."""

    def __init__(self, config: SupervisorConfig, healer: Healer, is_up: Callable[[], bool]) -> None:
        self._config = config
        self._healer = healer
        self._is_up = is_up
        self._client = config.peers.client(config.name, _ANSWER_TIMEOUT)
        self._checked: dict[str, tuple[float, float]] = {}  # end and processor time of each database's last check

    def start(self) -> None:
        Loop("damage-watch", self._check_all, 1.0).start()

    def _check_all(self) -> None:
        is_urgent = time.monotonic() < self._healer.snapshot_failed_at + _MIN_PAUSE
        for name in self._config.databases:
            ended, duration = self._checked.setdefault(name, (time.monotonic(), 0.0))
            pause = max(_MIN_PAUSE, duration * (_URGENT_PAUSE_FACTOR if is_urgent else _PAUSE_FACTOR))
            if self._is_up() and time.monotonic() >= ended + pause:
                self.check(name)

    def check(self, name: str) -> None:
        """Check a database now. Blocks."""
        starts, began = self._healer.starts, time.thread_time()
        try:
            verdict = check(self._config.data_path / "dbs" / name, partial(self._read_position, name))
        finally:
            self._checked[name] = time.monotonic(), time.thread_time() - began
        if verdict is not Verdict.UNKNOWN:
            self._healer.record_check(name, starts, is_damaged=verdict is Verdict.DAMAGED)

    def _read_position(self, name: str) -> Position | None:
        try:
            return self._client.positions().get(name)
        except LiteFSApiError:
            return None


class DamagedPrimaryWatch(PrimaryWatch):
    """Hands the role of a damaged primary to a replica that has all its transactions."""

    name = "damaged-primary-watch"
    _has_switched_over = False  # since the damage was found

    def __init__(
        self, config: SupervisorConfig, switchovers: Switchovers, is_primary: Callable[[], bool], healer: Healer
    ) -> None:
        super().__init__(config, switchovers, is_primary)
        self._healer = healer

    def check(self) -> None:
        if not self._healer.is_damaged:
            self._logged.clear()
            self._has_switched_over = False
        elif self._is_primary() and not self._switchovers.is_stopping:
            self._has_switched_over |= self._switch_over("database damaged", self._whole_nodes)

    def _whole_nodes(self) -> list[str]:
        """Return the other nodes that report no damage. Raise SupervisorError if there are none.

        With Consul, supervisors cannot ask each other. There each node switches over only once, so that damaged nodes
        do not pass the role around.
        """
        others = self._config.others
        if not self._config.has_relay and self._has_switched_over:
            raise SupervisorError("All nodes may be damaged: this one became the primary again after a switchover.")
        answers = call_for_each(others, partial(reports_damage, self._config), _ANSWER_TIMEOUT)
        names = [name for name in others if answers.get(name) is False]
        if not names:
            raise SupervisorError("The other nodes are damaged, too, or do not answer.")
        return names
