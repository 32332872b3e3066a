"""Changes the data, and switches to the release that fits it (DESIGN.md, "A change of the data")."""

from collections.abc import Callable

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Call, Machine
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.holding import holding, wait_for_replication


def change_data(
    cluster: Cluster,
    console: Console,
    history: History,
    primary: Machine,
    call: Call,
    check: Callable[[], None] = lambda: None,
) -> str:
    """Make the call on the primary, and switch all machines as their intent says. Return the call's output.

    Call `Switch.begin` first. It stores the intent, whose generation minus 1 is unused, and is published here.
    `check` runs once nothing writes. If it or the call fails and the data is unchanged, the old release continues.
    """
    intent = cluster.intent
    assert intent is not None
    links = intent.switch_arguments
    was_pinned = is_any_pinned(cluster)
    others = [machine for machine in cluster.machines if machine is not primary]
    with holding(cluster, console, cluster.running, release=intent.target):
        cluster.read_status()
        before = cluster.positions(primary)
        is_called = False
        try:
            if cluster.primary is not primary:
                raise DeployError(f"{primary.name} is no longer the primary. Run the command again.")
            check()
            cluster.each(lambda machine: _pin(machine, primary, links), others, may_die=True)
            if cluster.absent:  # a machine without a pin must not start its release when it returns
                cluster.each(lambda node: node.change("publish", str(intent.generation - 1)), others, may_die=True)
            is_called = True
            output = primary.change("change_data", *links, *call.words, data=call.data)
        except Unreachable:  # the call may still be running
            raise
        except DeployError as error:
            cluster.read_status()
            is_unchanged = bool(before) and cluster.primary is not None and cluster.positions(cluster.primary) == before
            # Earlier pins are from another attempt, which may have changed the data.
            if was_pinned or (is_called and not is_unchanged):
                raise DeployError(f"{error}\nThe data may be partly changed, so the site saves nothing.") from error
            _cancel(cluster, history)
            raise DeployError(f"{error}\nThe data is unchanged, and the site keeps its release.") from error
        wait_for_replication(cluster, console)
        cluster.each(lambda machine: machine.change("switch_and_publish", *links), others, may_die=True)
    return output


def _pin(machine: Machine, primary: Machine, links: tuple[str, str, str]) -> None:
    """Keep the machine from starting a server. One with data switches by itself once the primary has switched."""
    if machine.is_witness:
        machine.change("pin")
    else:
        machine.change("follow", *links, primary.layout.proxy_address(primary.name))


def _cancel(cluster: Cluster, history: History) -> None:
    """Switch back to the current release. It needs a new generation, because a higher one may be published."""
    assert cluster.newest is not None
    facts = cluster.newest.facts
    machines = [machine for machine in cluster.machines if machine.facts.generation == facts.generation]
    intent = history.plan(facts.current, facts.previous, generation=cluster.next_generation())
    cluster.store_intent(intent)
    links = intent.switch_arguments
    cluster.each(lambda machine: machine.change("configure", facts.current), machines, may_die=True)
    cluster.each(lambda machine: machine.change("switch_and_publish", *links), machines, may_die=True)
    cluster.each(lambda machine: machine.change("start_timers"), machines, may_die=True)
    # If an earlier operation was unfinished, the site may still need its end.
    if history.last.is_done or (history.last.changes_data and facts.current == history.good):
        cluster.mark_as_done()
