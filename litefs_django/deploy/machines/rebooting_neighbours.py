"""Keeps the other sites of a machine available while `upgrade-os` updates and reboots it.

Such a site may have further machines, which this command cannot reach. So it asks only the nodes on its own machines.
"""

from collections.abc import Iterable
from contextlib import suppress

from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Status
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.records.probes import DOWN_TIMEOUT, RETURN_DELAY
from litefs_django.system.waiting import wait_for

_HEALTH_TIMEOUT = 60.0  # seconds
_START_TIMEOUT = 300.0


class Neighbour:
    """The running node of another site on one of this site's machines. Its lock keeps that site's commands away."""

    def __init__(self, cluster: Cluster, machine: Machine, site: str) -> None:
        self._cluster = cluster
        self._machine = machine
        self._node = machine.for_neighbour(site)
        self.domain = self._node.facts.domain
        self.lock()
        release = self._node.read_release(self._node.facts.current)
        self.is_alone = len(release.nodes) == 1
        # Seconds; 0 if the site cannot send its visitors to other machines.
        self.leaving_time = 0 if self.is_alone else release.leaving_time
        if self.leaving_time and self._node.facts.has_dns:
            self.leaving_time += int(max(DOWN_TIMEOUT, RETURN_DELAY))

    @classmethod
    def find_all(cls, cluster: Cluster, machines: Iterable[Machine]) -> dict[Machine, list[Neighbour]]:
        """Lock and return the neighbours on each machine. A stopped node loses nothing in a reboot."""
        return {
            machine: [
                cls(cluster, machine, site)
                for site, facts in sorted(machine.facts.neighbours.items())
                if facts.current and facts.service not in ("inactive", "failed")
            ]
            for machine in machines
        }

    def lock(self) -> None:
        try:
            self._cluster.lock(self._node)
        except Unreachable:
            raise
        except DeployError as error:
            raise DeployError(f"{self.domain} shares {self._machine.name}. {error}") from error

    def wait_until_dispensable(self) -> None:
        """Wait until all nodes of the site are in sync, so that it keeps its majority and its data without this one."""
        if self.is_alone:
            return
        status = Status()

        def poll() -> bool:
            nonlocal status
            status = self._node.read_status()
            return _is_complete(status, self._node.name)

        if not wait_for(poll, _HEALTH_TIMEOUT, pause=1):
            problems = "".join(f"\n- {problem.message}" for problem in status.problems)
            raise DeployError(
                f"{self.domain} shares {self._machine.name}, and could lose its majority in a reboot. Run "
                f"`litefs_deploy status` in that site's project, and then this command again.{problems}"
            )

    def can_save_without_node(self) -> bool:
        status = self._node.read_status()
        others = [name for name in (status.lease.voters if status.lease else ()) if name != self._node.name]
        return len(others) >= 2 and any(status.node(name).candidate for name in others)

    def turn_visitors_away(self) -> None:
        self._node.change("turn_visitors_away")

    def hand_over(self) -> None:
        """Let another node be the primary, if this one is. After a failure, it stays the primary."""
        status = self._node.read_status()
        successors = [name for name in status.standbys if status.node(name).candidate]
        if status.node(self._node.name).role == "primary" and successors:
            with suppress(DeployError):
                self._node.manage("litefs_promote", successors[0])

    def wait_until_back(self) -> None:
        """Wait until the node serves again after a reboot. Raise DeployError."""

        def serves() -> bool:
            with suppress(Unreachable):
                self._node.read_facts()
            status = self._node.read_status()
            is_witness = not status.node(self._node.name).candidate and not self._node.facts.server_state
            return _is_complete(status, self._node.name) and (is_witness or bool(self._node.facts.serving))

        if not wait_for(serves, _START_TIMEOUT, pause=1):
            raise DeployError(
                f"{self.domain} is not back on {self._machine.name}. Run `litefs_deploy status` in that site's "
                "project. No further machine was updated."
            )


def _is_complete(status: Status, own: str) -> bool:
    """Return True if the site has a primary, and all its voters answer and are in sync. `own` has given the status."""
    if status.lease is None or not any(node.role == "primary" for node in status.nodes):
        return False
    voters = list(status.lease.voters)
    if not voters or (own in voters and not status.lease.votes):
        return False
    return all(status.node(name).answers for name in voters) and status.are_in_sync(voters)
