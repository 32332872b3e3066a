"""Stops all writes of a site while its databases change (DESIGN.md, "A hold")."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names

_START_TIMEOUT = 3600.0  # seconds; a node may first have to copy or to migrate a large database


def can_serve_reads(machine: Machine) -> bool:
    """Return True if a server runs, and can start a reader."""
    facts = machine.facts
    return facts.serving == facts.current and not facts.is_too_old


def primary_and_replicas(cluster: Cluster, machines: Sequence[Machine]) -> tuple[list[Machine], list[Machine]]:
    primary = [machine for machine in machines if machine is cluster.primary]
    replicas = [machine for machine in machines if machine is not cluster.primary]
    return primary, replicas


@contextmanager
def holding(
    cluster: Cluster, console: Console, machines: Sequence[Machine], aliases: Sequence[str] | None = None
) -> Iterator[None]:
    """In the block, no code of the site uses the databases with these aliases. Readers use copies of them."""
    servers = [machine for machine in machines if not machine.is_witness]

    def each(function: Callable[[Machine], object], group: Sequence[Machine]) -> list[Machine]:
        """Call the function on each machine. Return the machines whose result is True."""
        return [machine for machine, result in cluster.each(function, group, may_die=True).items() if result is True]

    def use_copy(machine: Machine) -> bool:
        source = "copy"
        try:
            machine.task(machine.facts.current, "copy_for_reading", aliases=aliases)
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
    for group in reversed(primary_and_replicas(cluster, servers)):
        each(lambda machine: machine.change("hold_requests"), group)
    readers = each(use_copy, readers)
    failed = [machine for machine in able if machine not in readers and machine not in cluster.absent]
    if failed:
        console.note(
            f"Warning: no read-only server runs on {names(failed)}, so reads wait there, too. See `litefs_deploy logs`."
        )
    # After an error, the hold ends with the deploy's lock.
    yield
    each(lambda machine: machine.change("end_hold"), servers)


def wait_for_replication(cluster: Cluster, console: Console) -> None:
    """Call this before the end of a hold in which the primary has written."""

    def have_caught_up() -> bool:
        cluster.read_status()
        positions = [cluster.positions(machine) for machine in cluster.machines]
        answers = [found for found in positions if found]
        return bool(answers) and all(answer == answers[0] for answer in answers)

    if not wait_for(have_caught_up, 5 * layout.MAX_WAIT):
        console.note(
            f"Warning: some nodes still lack the last changes. Pages may fail on a node until it has them.\n"
            f"{cluster.list_problems()}"
        )


def await_server(machine: Machine, generation: int | None, console: Console, timeout: float = _START_TIMEOUT) -> str:
    """Return the result of `await_server` in machine.sh, or "" after the timeout. Meanwhile, show the machine's log."""

    def look() -> str:
        state = machine.ask("await_server", str(generation or ""))
        if not state:
            console.note(f"  {machine.name}: {machine.ask('recent_log', 'litefs-site', '1')}")
        return state

    return wait_for(look, timeout)


def await_servers(cluster: Cluster, console: Console, machines: Sequence[Machine]) -> None:
    """Wait until the servers of these machines run, unless they wait for a switch. Raise DeployError if one fails."""

    def wait(machine: Machine) -> None:
        state = await_server(machine, machine.facts.generation, console)
        if state == "outdated":
            raise DeployError(f"{machine.name} runs, but has missed a deploy or a rollback.{_how_to_catch_up(cluster)}")
        if state != "serving":
            log = machine.ask("recent_log", "litefs-site", "20")
            raise DeployError(f"Log of {machine.name}:\n{log}\n\nThe server of {machine.name} does not start.")

    cluster.each(wait, [machine for machine in machines if not (machine.is_witness or machine.facts.is_pinned)])


def _how_to_catch_up(cluster: Cluster) -> str:
    if cluster.unfinished:  # each error names the fix for that
        return ""
    if cluster.intent and cluster.intent.goes_back:
        return (
            " To give it the release of the others, use `litefs_deploy rollback`. They keep their release and the data."
        )
    return " Deploy the code that the others run."
