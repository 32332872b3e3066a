"""Stops all writes of a site while its databases change (DESIGN.md, "A hold")."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from litefs_django.deploy import layout
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.installing import names
from litefs_django.deploy.machine import Machine

_START_TIMEOUT = 3600.0  # seconds; a node may first have to copy a large database


def can_serve_reads(machine: Machine) -> bool:
    """False if no server runs, or one of an earlier version of litefs_django."""
    is_serving = machine.facts["server"].startswith(f"serving {machine.facts['current']} ")
    return is_serving and machine.is_up_to_date and bool(machine.facts["started_format"])


@contextmanager
def holding(
    cluster: Cluster, console: Console, machines: Sequence[Machine], aliases: Sequence[str] | None = None
) -> Iterator[None]:
    """In the block, no code of the site uses the databases with these aliases. Readers use copies of them."""
    servers = [machine for machine in machines if not machine.is_witness]
    primary = [machine for machine in servers if machine is cluster.primary]

    def each(function: Callable[[Machine], object], group: Sequence[Machine]) -> list[Machine]:
        """Call the function on each machine. Return the machines whose result is True."""
        return [machine for machine, result in cluster.each(function, group, may_die=True).items() if result is True]

    def use_copy(machine: Machine) -> bool:
        source = "copy"
        try:
            machine.task(machine.facts["current"], "copy_for_reading", aliases=aliases)
        except Unreachable:
            raise
        except DeployError as error:  # a rollback has to go on
            console.note(f"Warning: {error}")
            source = "none"
        return machine.change("start_reader", source) == "serving"

    each(Machine.read_facts, servers)
    able = [machine for machine in servers if can_serve_reads(machine)]
    readers = each(lambda machine: machine.change("start_reader", "mount") == "serving", able)
    each(lambda machine: machine.change("hold_workers"), servers)
    # The primary serves until the replicas have finished the requests that they forward.
    for group in ([machine for machine in servers if machine not in primary], primary):
        each(lambda machine: machine.change("hold_requests"), group)
    readers = each(use_copy, readers)
    if failed := [machine for machine in able if machine not in readers and machine not in cluster.absent]:
        console.note(f"Warning: no read-only server runs on {names(failed)}, so reads wait there, too. See --logs.")
    # After an error, the hold ends with the deploy's lock.
    yield
    each(lambda machine: machine.change("end_hold"), servers)


def wait_for_replication(cluster: Cluster, console: Console) -> None:
    """Call this before the end of a hold in which the primary has written."""
    deadline = time.monotonic() + 5 * layout.MAX_WAIT
    while time.monotonic() < deadline:
        cluster.read_status()
        nodes = [node for node in cluster.status.get("nodes", ()) if node["positions"]]
        if nodes and all(node["positions"] == nodes[0]["positions"] for node in nodes):
            return
    # After an error in a rollback, the later release would start again, and apply its migrations to emptied tables.
    console.note(
        f"Warning: some nodes still lack the last changes. Pages may fail on a node until it has them.\n"
        f"{cluster.list_problems()}"
    )


def await_servers(cluster: Cluster, machines: Sequence[Machine]) -> None:
    """Wait until the servers of these machines run. Raise DeployError if one fails."""

    def wait(machine: Machine) -> None:
        deadline = time.monotonic() + _START_TIMEOUT
        while not (state := machine.ask("await_server", str(machine.generation))) and time.monotonic() < deadline:
            if machine.ask("from_site", str(layout.SERVER_STATUS)).startswith("outdated"):
                raise DeployError(f"{machine.name} runs, but has missed a deploy. Deploy again.")
        if state != "serving":
            log = machine.ask("recent_log", "litefs-site", "20")
            raise DeployError(f"Log of {machine.name}:\n{log}\n\nThe server of {machine.name} does not start.")

    cluster.each(wait, [machine for machine in machines if not machine.is_witness])
