"""Stops, restarts and resyncs single nodes."""

from __future__ import annotations

from datetime import UTC, datetime

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.rollout.holding import await_servers
from litefs_django.deploy.rollout.migrating import require_space

_TAKEOVER_TIMEOUT = 30.0  # seconds


def stop(cluster: Cluster, console: Console, name: str) -> None:
    machine = cluster.find(name)
    _confirm_outage(cluster, console, machine)
    with console.step(f"Stopping {name}"):
        machine.change("stop")
    console.note(f"{name} stays stopped, also after a reboot, until `litefs_deploy restart {name}` or the next deploy.")


def restart(cluster: Cluster, console: Console, name: str) -> None:
    machine = cluster.find(name)
    _confirm_outage(cluster, console, machine)
    _start(cluster, console, machine)


def resync(cluster: Cluster, console: Console, name: str) -> None:
    """Move the node's data aside, so that it copies the primary's.

    Another node must be the primary first: only then does it have every acknowledged write.
    """
    machine = cluster.find(name)
    others = [other for other in cluster.running if other is not machine]
    sources = [other for other in others if not other.is_witness]
    if not sources or not cluster.has_majority(others):
        raise DeployError(
            f"A resync needs a majority without {name}, including a node with data. Start the other nodes first."
        )
    if not machine.is_witness:
        size = int(sources[-1].ask("size_of_databases"))
        require_space(cluster, 2 * size, "A new copy needs", [machine])  # for the snapshot's file, and the database
    kept = f"{layout.STATE}/before_resync/{datetime.now(UTC):%Y-%m-%dT%H%M%S}"
    console.confirm(f"Replace the data of {name} with the primary's, and keep the old data in {kept}")
    with console.step(f"Stopping {name}"):
        machine.change("stop")
        try:
            cluster.wait_until_healthy([], _TAKEOVER_TIMEOUT)
        except DeployError as error:
            machine.change("restart")
            raise DeployError(
                f"No other node is the primary, so {name} may have the only copy of the last writes. It keeps its data."
            ) from error
        machine.change("move_data", kept)
    _start(cluster, console, machine)


def _start(cluster: Cluster, console: Console, machine: Machine) -> None:
    """Start or restart the node, and wait until it serves, if it can have a majority."""
    newest = (cluster.newest or machine).facts
    with console.step(f"Starting {machine.name}"):
        needs_only_switch = machine.facts.current == newest.current and machine.facts.generation < newest.generation
        # With an older generation, the node would count as outdated, although it has the newest release.
        if needs_only_switch and not cluster.unfinished:
            machine.change("switch_and_end_hold", newest.current, newest.previous, str(newest.generation))
        machine.change("restart")
        if not cluster.has_majority({*cluster.running, machine}):
            console.note(f"{machine.name} waits until a majority of the nodes runs.")
            return
        cluster.require_primary()
        machine.read_facts()
        await_servers(cluster, console, [machine])
        cluster.wait_until_healthy([machine])


def _confirm_outage(cluster: Cluster, console: Console, machine: Machine) -> None:
    """Ask if the site cannot save without this node. Otherwise, wait until the others are in sync."""
    others = [other for other in cluster.running if other is not machine]
    if machine in cluster.running and cluster.primary is not None:
        if not cluster.has_majority(others) or all(other.is_witness for other in others):
            console.confirm(f"Without {machine.name}, the site cannot save anything. Continue")
        else:
            cluster.wait_until_healthy(others)
