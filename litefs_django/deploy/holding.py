"""Stops all writes of a site while its databases change (DESIGN.md, "A hold")."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.installing import names
from litefs_django.deploy.machine import Machine


def can_serve_reads(machine: Machine) -> bool:
    """False if no server runs, or one of an earlier version of litefs_django."""
    return "has_reader" in machine.facts and machine.facts["server"].startswith(f"serving {machine.facts['current']} ")


@contextmanager
def holding(
    cluster: Cluster, console: Console, machines: Sequence[Machine], aliases: Sequence[str] | None = None
) -> Iterator[None]:
    """In the block, no code of the site uses the databases with these aliases. Readers use copies of them."""
    servers = [machine for machine in machines if not machine.is_witness]
    primary = [machine for machine in servers if machine is cluster.primary]

    def each(function: Callable[[Machine], object], group: Sequence[Machine]) -> list[Machine]:
        """Return the machines for which the function has returned True."""
        return [machine for machine, result in cluster.each(function, group, may_die=True).items() if result is True]

    def use_copy(machine: Machine) -> bool:
        machine.task(machine.facts["current"], "copy_for_reading", aliases=aliases)
        return machine.change("start_reader", "copy") == "serving"

    each(Machine.read_facts, servers)
    able = [machine for machine in servers if can_serve_reads(machine)]
    readers = each(lambda machine: machine.change("start_reader", "mount") == "serving", able)
    each(lambda machine: machine.change("hold_workers"), servers)
    # The primary serves until the replicas have finished the requests that they forward.
    for group in ([machine for machine in servers if machine not in primary], primary):
        each(lambda machine: machine.change("hold_requests"), group)
    readers = each(use_copy, readers)
    if failed := [machine for machine in able if machine not in readers and machine not in cluster.absent]:
        console.note(f"Warning: reads wait, too, on {names(failed)}: the server for them does not start. See --logs.")
    # After an error, the hold ends with the deploy's lock.
    yield
    each(lambda machine: machine.change("end_hold"), servers)
