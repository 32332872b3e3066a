"""Collects what `why_not_primary` needs, about this node and the others."""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import dataclass, replace

from litefs_django._litefs.config.directories import is_full
from litefs_django._litefs.health.supervisor_status import SupervisorStatus, ask_status
from litefs_django._litefs.peers.peers import Peers
from litefs_django._litefs.supervisor.primary_change import decision
from litefs_django._litefs.supervisor.primary_change.decision import Defect, why_not_primary
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches.node_health import NodeHealth
from litefs_django._litefs.system.threads import call_for_each, run_in_thread


def _differ(clocks: Collection[float]) -> bool:
    return max(clocks) - min(clocks) > decision.MAX_CLOCK_OFFSET


@dataclass(frozen=True)
class Survey:
    config: SupervisorConfig
    litefs: LiteFSProcess
    health: NodeHealth

    def own_defects(self) -> Defect:
        """Return the defects that this node can see by itself. An excused server is only not ready. Does not block."""
        health = self.health
        server = health.server
        found = Defect.NONE
        if not health.app.is_serving or (server and server.failing_since):
            found |= Defect.NOT_READY
        if server and server.fault and not server.is_excused:
            found |= Defect.SERVER_FAILS
        if is_full(health.disk.probe.free_space):
            found |= Defect.DISK_FULL
        if self.litefs.repair.is_damaged:
            found |= Defect.DAMAGED
        return found

    def _clocks(self) -> dict[str, float]:
        clocks = {name: clock for name, probe in self.health.servers.items() if (clock := probe.clock) is not None}
        return clocks | {self.config.name: time.time() - time.monotonic()}

    @property
    def suspected(self) -> Defect:
        """Possible defects of this node that only the other nodes can confirm."""
        clocks = self._clocks().values()
        server = self.health.server
        found = Defect.SERVER_FAILS if server and server.may_be_unreachable else Defect.NONE
        return found | Defect.WRONG_CLOCK if _differ(clocks) else found

    def ask(
        self, names: Collection[str], timeout: float, *, asks_servers: bool = True, started_after: float | None = None
    ) -> tuple[Defect, dict[str, Defect]]:
        """Return the defects of this node and these others. Blocks for up to `timeout` s, twice if clocks differ.

        A node that has run since before `started_after`, in time.monotonic(), counts as not ready.
        """
        config = self.config
        servers = self.health.servers
        relays = Peers({**config.urls, **config.witnesses}, config.identity)
        clocks = {}

        def ask_supervisor(name: str) -> SupervisorStatus:
            if not config.has_relay:
                return SupervisorStatus(node=name, serves=config.peers.find_info(name, timeout) is not None)
            status = ask_status(relays, name, timeout)
            if status.time:
                clocks[name] = status.time - time.monotonic()
            return status

        asked = [name for name in names if name in servers and asks_servers]
        working = [name for name in asked if not servers[name].fault]
        readiness = run_in_thread(lambda: call_for_each(working, lambda name: servers[name].is_ready(timeout), timeout))
        statuses = call_for_each(names, ask_supervisor, timeout)
        if _differ((self._clocks() | clocks).values()):  # a witness decides between two nodes with data
            call_for_each(config.witnesses, ask_supervisor, timeout)
        ready = readiness.result()
        now = time.monotonic()
        wrong = decision.wrong_clocks(self._clocks() | clocks)
        found = {}
        for name in names:
            status = statuses.get(name, SupervisorStatus(node=name))
            is_outdated = started_after is not None and now - (status.uptime or 0.0) < started_after
            has_started = bool(status.application) or not config.has_relay
            found[name] = why_not_primary(
                replace(status, failing_servers={**status.failing_servers, **self.health.failing_servers}),
                is_ready=has_started and ready.get(name, name not in asked) and not is_outdated,
                has_wrong_clock=name in wrong,
            )
        own = self.own_defects() | (Defect.WRONG_CLOCK if config.name in wrong else Defect.NONE)
        if {config.name in status.failing_servers for status in statuses.values() if status.serves} == {True}:
            own |= self.suspected & Defect.SERVER_FAILS
        return own, found
