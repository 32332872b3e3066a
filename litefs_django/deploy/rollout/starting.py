"""Starts the nodes of a cluster that has no primary, and waits for the servers of nodes that have started."""

import math
from collections.abc import Sequence

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.failures import describe_failures
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.system.waiting import wait_for

_ELECTION_TIMEOUT = 120.0  # seconds
_START_TIMEOUT = 30.0
_SERVER_TIMEOUT = 3600.0  # a node may first have to copy or to migrate a large database
_USUAL_ELECTION = 15.0  # the wait before a node is promoted by force


class _NotStarting(DeployError):
    """litefs_run keeps failing on `machine`."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(f"litefs_run does not start on {machine.name}.")
        self.machine = machine


def start_nodes(
    cluster: Cluster, console: Console, release: Release, *, is_new_cluster: bool, is_upgrade: bool = False
) -> None:
    """Start the stopped nodes, and wait for a primary.

    A node starts with the release that it has. If it cannot, or in an upgrade, it takes this one, and is pinned.
    """
    members = [machine for machine in cluster.machines if machine.name in cluster.members]
    stopped = {machine for machine in members if machine not in cluster.running or not machine.facts.generation}
    survivors = []  # of `abandon-lost`
    if cluster.is_abandoning:
        survivors = [machine for machine in cluster.machines if machine.facts.generation]
    # Lost members would prevent a majority, so the survivors must then begin a new cluster. Without a status, the
    # members are unknown.
    may_have_lost_members = cluster.status.lease is None or not set(cluster.members) <= set(release.nodes)

    def start(machine: Machine) -> None:
        if not machine.facts.generation:  # its server waits for the switch
            machine.change("switch", release.id, "", "")  # without a previous release, and without a generation
            machine.change("restart")
        elif is_upgrade:
            machine.change("start_instead", release.id)
        elif machine in survivors or not _try_restart(machine):
            console.note(f"{machine.name} starts with release {release.id}. It holds requests until a deploy succeeds.")
            begins_cluster = machine in survivors and may_have_lost_members
            machine.change("bootstrap" if begins_cluster else "start_instead", release.id)
        machine.read_facts()

    with console.step("Starting the nodes, which elect a primary"):
        cluster.each(lambda machine: machine.change("configure", release.id))
        cluster.each(start, stopped.union(survivors))
        try:
            if survivors:
                _accept_data_loss(cluster, console, survivors)
            cluster.wait_until_healthy(cluster.machines if is_new_cluster else [], _ELECTION_TIMEOUT)
            _wait_for_restore(cluster, console)
        except DeployError as error:
            if reasons := describe_failures(cluster.machines):
                raise DeployError(f"{reasons}\n\n{error}") from error
            source = error.machine if isinstance(error, _NotStarting) else cluster.machines[0]
            raise _as_error_with_log(source, str(error)) from error


def _as_error_with_log(machine: Machine, message: str) -> DeployError:
    try:
        log = machine.ask("recent_log", "20")
    except DeployError as error:  # this must not hide the message
        kind = Unreachable if isinstance(error, Unreachable) else DeployError  # callers detect a lost connection
        return kind(f"Cannot read the log of {machine.name}: {error}\n\n{message}")
    return DeployError(f"Log of {machine.name}:\n{log}\n\n{message}")


def _try_restart(machine: Machine) -> bool:
    """Restart the node. Return False if its release does not run."""
    if machine.facts.current not in machine.facts.releases:
        return False
    machine.change("restart")
    has_crashed = False

    def poll_start() -> bool:
        nonlocal has_crashed
        if machine.read_status().lease:
            return True
        has_crashed = machine.ask("has_crashed") == "yes"
        return has_crashed

    wait_for(poll_start, _START_TIMEOUT)  # a node that is only slow counts as started
    return not has_crashed


def _accept_data_loss(cluster: Cluster, console: Console, survivors: list[Machine]) -> None:
    """Wait for an election. If it fails, because no node has all writes, promote the one with the most."""
    errors = []

    def promote() -> bool:
        if cluster.primary is None and all(machine in cluster.running for machine in survivors):
            try:
                cluster.successor(survivors).manage("litefs_promote", "--accept-data-loss", "--noinput")
            except DeployError as error:  # the nodes may not vote yet
                errors.append(error)
        return cluster.poll_health([])

    if wait_for(lambda: cluster.poll_health([]), _USUAL_ELECTION):
        return
    if not wait_for(promote, _ELECTION_TIMEOUT) and errors:
        console.note(f"Warning: no node could be promoted. {errors[-1]}")


def _wait_for_restore(cluster: Cluster, console: Console) -> None:
    """Wait until litefs_run has restored the backup, if there is one, and has started its application."""
    servers = [machine for machine in cluster.running if not machine.is_witness]
    restart_counts: dict[Machine, set[str]] = {machine: set() for machine in servers}

    def poll_start(machine: Machine) -> bool:
        counts = restart_counts[machine]
        counts.add(machine.ask("count_restarts"))
        state = await_server(machine, None, console, timeout=0)
        # "crashing" needs two restarts within one call, but a restore can take longer to fail.
        has_restarted_twice = len(counts) > 2
        if state == "crashing" or (has_restarted_twice and not state):
            raise _NotStarting(machine)
        return bool(state)

    # One loop for all machines, because the replicas wait for the primary's restore even if it fails.
    wait_for(lambda: all(cluster.each(poll_start, servers).values()), math.inf)
    cluster.require_primary()


def await_server(machine: Machine, generation: int | None, console: Console, timeout: float = _SERVER_TIMEOUT) -> str:
    """Return the result of `await_server` in machine.sh, or "" after the timeout. Meanwhile, show the machine's log."""

    def look() -> str:
        state = machine.ask("await_server", str(generation or ""))
        if not state:
            console.note(f"  {machine.name}: {machine.ask('recent_log', '1')}")
        return state

    return wait_for(look, timeout)


def await_servers(cluster: Cluster, console: Console, machines: Sequence[Machine]) -> None:
    """Wait until the servers of these machines run, unless they wait for a switch. Raise DeployError if one fails."""

    def wait(machine: Machine) -> None:
        state = await_server(machine, machine.facts.generation, console)
        if state == "outdated":
            fix = _how_to_catch_up(cluster, console, machine)
            raise DeployError(f"{machine.name} runs, but has missed a deploy or a rollback.{fix}")
        if state != "serving":
            message = f"The server of {machine.name} does not start."
            # After "failed", litefs_run still runs, and its log ends with the server's error.
            if state != "failed" and (reason := describe_failures([machine])):
                raise DeployError(f"{reason}\n\n{message}")
            raise _as_error_with_log(machine, message)

    cluster.each(wait, [machine for machine in machines if not (machine.is_witness or machine.facts.is_pinned)])


def _how_to_catch_up(cluster: Cluster, console: Console, machine: Machine) -> str:
    if cluster.unfinished:  # each error names the fix for that
        return ""
    command = console.command("restart", machine.name)
    if cluster.is_outdated(machine):
        return f" Run `{command}`."
    return f" Start a machine that has the newest release, and then run `{command}`."
