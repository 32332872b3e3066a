"""Collects what `why_not_primary` needs, about this node and the others."""

import time
from collections.abc import Collection
from dataclasses import dataclass, replace

from litefs_django.cluster.peers.peers import Peers
from litefs_django.conf.directories import is_full
from litefs_django.health.supervisor_status import SupervisorStatus, ask_status
from litefs_django.supervisor.primary_change import decision
from litefs_django.supervisor.primary_change.decision import Defect, why_not_primary
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watches.node_health import NodeHealth
from litefs_django.system.threads import call_for_each, run_in_thread


def _differ(clocks: Collection[float]) -> bool:
    return max(clocks) - min(clocks) > decision.MAX_CLOCK_OFFSET


@dataclass(frozen=True)
class Survey:
    """Finds the defects of this node in its watches, and those of the others in their supervisors' answers."""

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
        """Return each node's Unix time minus this node's time.monotonic(), as the health checks have shown it."""
        clocks = {}
        for name, probe in self.health.servers.items():
            # Read the value only once: the probe's thread may reset it.
            clock = probe.clock
            if clock is not None:
                clocks[name] = clock
        clocks[self.config.name] = time.time() - time.monotonic()
        return clocks

    @property
    def suspected(self) -> Defect:
        """Possible defects of this node that only the other nodes can confirm."""
        server = self.health.server
        found = Defect.NONE
        if server and server.may_be_unreachable:
            found |= Defect.SERVER_FAILS
        if _differ(self._clocks().values()):
            found |= Defect.WRONG_CLOCK
        return found

    def ask(
        self, names: Collection[str], timeout: float, *, asks_servers: bool = True, started_after: float | None = None
    ) -> tuple[Defect, dict[str, Defect]]:
        """Return the defects of this node and these others. Blocks for up to `timeout` s, twice if clocks differ.

        A node that has run since before `started_after`, in time.monotonic(), counts as not ready.
        """
        config = self.config
        servers = self.health.servers
        relays = Peers({**config.urls, **config.witnesses}, config.identity)
        clocks = {}  # as in `_clocks`; the threads of `ask_supervisor` add one key each

        def ask_supervisor(name: str) -> SupervisorStatus:
            status = ask_status(relays, name, timeout)
            if status.time:
                clocks[name] = status.time - time.monotonic()
            return status

        checked = [name for name in names if name in servers] if asks_servers else []
        # A server with a known fault counts as not ready, without a further request.
        working = [name for name in checked if not servers[name].fault]
        readiness = run_in_thread(lambda: call_for_each(working, lambda name: servers[name].is_ready(timeout), timeout))
        statuses = call_for_each(names, ask_supervisor, timeout)
        if _differ((self._clocks() | clocks).values()):
            # A witness decides between two nodes with data. Only its entry in `clocks` matters.
            call_for_each(config.witnesses, ask_supervisor, timeout)
        ready = readiness.result()
        wrong = decision.wrong_clocks(self._clocks() | clocks)
        found = {}
        for name in names:
            # A node without an answer gets an empty status, which counts as down.
            status = statuses.get(name, SupervisorStatus(node=name))
            has_ready_server = name not in checked or ready.get(name, False)
            found[name] = why_not_primary(
                replace(status, failing_servers={**status.failing_servers, **self.health.failing_servers}),
                is_ready=has_ready_server and self._has_started(status, started_after),
                has_wrong_clock=name in wrong,
            )
        return self._confirm_own_defects(statuses.values(), wrong), found

    def _has_started(self, status: SupervisorStatus, after: float | None) -> bool:
        """Return True if a node runs its application, and its supervisor has not started before `after`."""
        started_at = time.monotonic() - (status.uptime or 0.0)
        if after is not None and started_at < after:
            return False
        return bool(status.application)

    def _confirm_own_defects(self, others: Collection[SupervisorStatus], wrong_clocks: Collection[str]) -> Defect:
        """Return `own_defects`, and the `suspected` ones that the other nodes confirm."""
        name = self.config.name
        own = self.own_defects()
        if name in wrong_clocks:
            own |= Defect.WRONG_CLOCK
        serving = [status for status in others if status.serves]
        is_unreachable = serving and all(name in status.failing_servers for status in serving)
        if is_unreachable and Defect.SERVER_FAILS in self.suspected:
            own |= Defect.SERVER_FAILS
        return own
