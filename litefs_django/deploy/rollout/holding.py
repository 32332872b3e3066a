"""Lets the requests of a site wait while its databases change (DESIGN.md, "A hold")."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.system.waiting import wait_for

_REPLICATION_TIMEOUT = 5 * layout.MAX_WAIT  # seconds


def _can_prepare(machine: Machine) -> bool:
    """Return True if a server runs, beside which a reader and the preloaded processes can start."""
    facts = machine.facts
    return facts.serving == facts.current and not facts.is_too_old


def serves_reads(cluster: Cluster) -> bool:
    """Return True if the views in READS will be served during a hold. The running release decides that."""
    servers = [machine for machine in cluster.running if not machine.is_witness]
    return all(_can_prepare(machine) and machine.facts.has_reads for machine in servers)


def describe_served(cluster: Cluster) -> str:
    """Return a sentence that names the requests which do not wait during a hold."""
    if serves_reads(cluster):
        return "Static files and the views in READS are served meanwhile."
    return "Only static files are served meanwhile."


def primary_and_replicas(cluster: Cluster, machines: Sequence[Machine]) -> tuple[list[Machine], list[Machine]]:
    primary = [machine for machine in machines if machine is cluster.primary]
    replicas = [machine for machine in machines if machine is not cluster.primary]
    return primary, replicas


@contextmanager
def holding(
    cluster: Cluster,
    console: Console,
    machines: Sequence[Machine],
    aliases: Sequence[str] | None = None,
    *,
    release: str = "",
) -> Iterator[None]:
    """Let requests wait during the block. No code of the site uses the databases with these aliases, by default all.

    Read-only servers answer READS from copies. `release` serves afterwards, by default the current one.
    """

    def start_on_mount(machine: Machine) -> str:
        plan = {"release": release or machine.facts.current, "aliases": aliases}
        return machine.change("start_reader", "mount", json.dumps(plan))

    def start_on_copies(machine: Machine) -> str:
        source = "copy" if on_mount[machine] == "preloaded" else _copy_for_reader(machine, console, aliases)
        return machine.change("start_reader", source)

    servers = [machine for machine in machines if not machine.is_witness]
    cluster.each(Machine.read_facts, servers, may_die=True)
    able = [machine for machine in servers if _can_prepare(machine)]
    on_mount = cluster.each(start_on_mount, able, may_die=True)
    cluster.each(lambda machine: machine.change("hold_workers"), servers, may_die=True)
    # The primary serves until the replicas have finished the requests that they forward.
    for group in reversed(primary_and_replicas(cluster, servers)):
        cluster.each(lambda machine: machine.change("hold_requests"), group, may_die=True)
    readers = [machine for machine, state in on_mount.items() if state not in ("failed", "unneeded")]
    on_copies = cluster.each(start_on_copies, readers, may_die=True)
    needing = [machine for machine in able if on_mount.get(machine) != "unneeded"]
    failed = [machine for machine in needing if on_copies.get(machine) != "serving" and machine not in cluster.absent]
    if failed:
        console.note(
            f"Warning: no read-only server runs on {names(failed)}, so READS wait there, too. See `litefs_deploy logs`."
        )
    # After an error, the hold ends with the deploy's lock.
    yield
    cluster.each(lambda machine: machine.change("end_hold"), servers, may_die=True)


def _copy_for_reader(machine: Machine, console: Console, aliases: Sequence[str] | None) -> str:
    """Copy the databases, and return the source for the reader, as in layout.HOLD_READER."""
    try:
        machine.task(machine.facts.current, "copy_for_reading", aliases=aliases)
    except Unreachable:
        raise
    except DeployError as error:  # a rollback has to go on
        console.note(f"Warning: {error}")
        return "none"
    return "copy"


def wait_for_replication(cluster: Cluster, console: Console) -> None:
    """Wait until all nodes have the same positions. Call this before the end of a hold with writes on the primary."""

    def poll_positions() -> bool:
        cluster.read_status()
        positions = [cluster.positions(machine) for machine in cluster.machines]
        answers = [found for found in positions if found]
        return bool(answers) and all(answer == answers[0] for answer in answers)

    if not wait_for(poll_positions, _REPLICATION_TIMEOUT):
        console.note(
            f"Warning: some nodes still lack the last changes. Pages may fail on a node until it has them.\n"
            f"{cluster.list_problems()}"
        )
