"""Installs the system's updates and reboots, on one machine after the other."""

import time
from contextlib import suppress

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import dns_status
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.rebooting_neighbours import Neighbour
from litefs_django.deploy.rollout.starting import await_servers
from litefs_django.system.waiting import wait_for

_BOOT_TIMEOUT = 600.0  # seconds


def update(cluster: Cluster, console: Console, /, **options: object) -> None:
    """Update and reboot the machines, the primary last.

    A machine is skipped if it has no updates, and has booted since its last one. So an interrupted run can resume.
    """
    cluster.require_all("`litefs_deploy upgrade-os`")
    with console.step("Looking for updates"):
        found = cluster.each(lambda machine: machine.change("needs_update"))
    machines = [machine for machine in cluster.running if found[machine]]
    neighbours = Neighbour.find_all(cluster, machines)
    if machines:
        _confirm_outage(cluster, console, machines)
        _confirm_others(console, [neighbour for found in neighbours.values() for neighbour in found])
    for machine in machines:
        _update(cluster, console, machine, neighbours[machine])
    console.note(f"Updated and rebooted: {names(machines)}." if machines else "The machines have all updates.")
    console.note("For new versions of the site's Python and its packages, deploy with --update-requirements.")


def _confirm_outage(cluster: Cluster, console: Console, machines: list[Machine]) -> None:
    if len(cluster.data_nodes) == 1:
        console.confirm("The site is down while its machine reboots. Continue")
    elif not all(cluster.has_majority(set(cluster.machines) - {machine}) for machine in machines):
        console.confirm("Too few nodes vote, so the site cannot save anything while one reboots. Continue")
    elif not _can_take_out(cluster):
        console.confirm(
            'Without "DNS" or "BALANCER" in LITEFS_DEPLOY, visitors who use a machine fail while it reboots. Continue'
        )


def _confirm_others(console: Console, neighbours: list[Neighbour]) -> None:
    """Ask once for all other sites that notice a reboot."""
    problems = {}
    for neighbour in neighbours:
        neighbour.wait_until_dispensable()
        if neighbour.is_alone:
            problems[neighbour.domain] = "is down while its machine reboots"
        elif not neighbour.can_save_without_node():
            problems[neighbour.domain] = "cannot save anything while a machine reboots"
        elif not neighbour.leaving_time:
            problems.setdefault(neighbour.domain, "fails for the visitors who use a machine while it reboots")
    if problems:
        lines = "".join(f"\n  {domain} {problem}." for domain, problem in problems.items())
        console.confirm(f"Other sites share these machines:{lines}\nContinue")


def _can_take_out(cluster: Cluster) -> bool:
    """Return True if visitors can be sent away from a machine."""
    return len(cluster.data_nodes) > 1 and bool(cluster.deploy.dns or cluster.deploy.balancer)


def _update(cluster: Cluster, console: Console, machine: Machine, neighbours: list[Neighbour]) -> None:
    _wait_until_dispensable(cluster, neighbours)
    is_taken_out = _can_take_out(cluster) and not machine.is_witness
    leaving = [neighbour for neighbour in neighbours if neighbour.leaving_time]
    if is_taken_out or leaving:
        with console.step(f"Sending the visitors of {machine.name} to the others"):
            for neighbour in leaving:
                neighbour.turn_visitors_away()
            if is_taken_out:
                machine.change("turn_visitors_away")
            _wait_for_visitors(cluster, machine if is_taken_out else None, leaving, are_wanted=False)
    with console.step(f"Updating {machine.name}"):
        # An update of Caddy restarts it, which would cut forwarded requests.
        if machine is cluster.primary:
            with suppress(DeployError):  # without a successor, or if the handover fails, update the primary itself
                cluster.successor(node for node in cluster.running if node is not machine).manage("litefs_promote")
        for neighbour in neighbours:
            neighbour.hand_over()
        machine.change("upgrade")
    with console.step(f"Rebooting {machine.name}"):
        _wait_until_dispensable(cluster, neighbours)
        _reboot(cluster, machine)
        for neighbour in neighbours:
            neighbour.lock()
        await_servers(cluster, console, [machine])
        cluster.wait_until_healthy(cluster.machines)
        for neighbour in neighbours:
            neighbour.wait_until_back()
    if is_taken_out or leaving:
        with console.step(f"Waiting until {machine.name} gets visitors again"):
            _wait_for_visitors(cluster, machine if is_taken_out else None, leaving, are_wanted=True)


def _wait_until_dispensable(cluster: Cluster, neighbours: list[Neighbour]) -> None:
    """Raise DeployError unless all nodes of each site on the machine are in sync."""
    for neighbour in neighbours:
        neighbour.wait_until_dispensable()
    cluster.wait_until_healthy(cluster.machines)


def _wait_for_visitors(
    cluster: Cluster, machine: Machine | None, neighbours: list[Neighbour], *, are_wanted: bool
) -> None:
    """Wait until the visitors of these neighbours, and those of this site's `machine`, use it again, or no longer.

    Nothing shows what a balancer has noticed, so it gets as much time as the caches of DNS.
    """
    end = time.monotonic() + max((neighbour.leaving_time for neighbour in neighbours), default=0)
    if machine is not None:
        if cluster.deploy.dns:
            dns_status.wait_until_listed(cluster, machine, is_listed=are_wanted)
        if not (cluster.deploy.dns and are_wanted):
            time.sleep(cluster.deploy.dns_ttl)
    if neighbours:
        time.sleep(max(0.0, end - time.monotonic()))


def _reboot(cluster: Cluster, machine: Machine) -> None:
    boot = machine.facts.boot

    def poll_boot() -> bool:
        with suppress(DeployError):  # during a boot, ssh refuses logins in several ways
            machine.read_facts()
        return machine.facts.boot != boot

    with suppress(Unreachable):  # the reboot may end the connection first
        machine.change("restart_machine")
    if not wait_for(poll_boot, _BOOT_TIMEOUT, pause=1):
        raise DeployError(
            f"{machine} is not back after {_BOOT_TIMEOUT / 60:.0f} minutes. Look at its console at your provider. "
            "No further machine was updated."
        )
    # The reboot has ended the lock.
    cluster.lock(machine)
