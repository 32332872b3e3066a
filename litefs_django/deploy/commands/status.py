"""`litefs_deploy status`: the releases, the machines, and the problems of the site. It takes no lock."""

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import suppress
from datetime import date
from functools import partial

from django.template.defaultfilters import filesizeformat

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import NOT_RUNNING, Status
from litefs_django.deploy.machines.diagnosis import find_problems
from litefs_django.deploy.machines.kept_copies import describe_newest_daily
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.neighbours import describe_lost_nodes, describe_neighbours
from litefs_django.deploy.machines.preflight import deployed_machines
from litefs_django.deploy.machines.verdict import describe_release, print_verdict
from litefs_django.deploy.packing.python_build import describe_age
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.installing import read_stored
from litefs_django.deploy.rollout.switching import needing_restart
from litefs_django.deploy.rollout.upgrading import too_old
from litefs_django.health.backup import formatted_duration
from litefs_django.system.threads import run_in_thread

_SHORT_WAIT = 1.25  # seconds, at least, for a machine that the other machines cannot reach either
_SERVER_STATES = {
    "serving": "serves pages",
    "starting": "is starting its server",
    "waiting": "waits for the other machines",
    "held": "makes requests wait for a deploy",
    "outdated": "passes its visitors on",
    "failed": "cannot start its server",
}
_ROLES = {"primary": "saves all writes (primary)", "replica": "keeps a copy of the data"}


def show_status(cluster: Cluster, console: Console) -> int:
    """Print the releases, what each machine does, and the problems. Return 1 if the site is not healthy."""
    _survey(cluster)
    machines = deployed_machines(cluster)
    if all(machine.facts.is_off for machine in machines):
        console.note(f"The site is uninstalled. Its data is on {names(machines)}, and a deploy brings it back.")
        return 1
    origins = run_in_thread(partial(_read_origins, cluster, machines))
    copies = run_in_thread(partial(_describe_kept_copies, machines))
    release = machines[0].read_release(machines[0].facts.current)
    # These have a problem already, and a page or a shared directory would wait for their mount.
    hanging = [machine for machine in machines if machine.facts.service == "active" and machine not in cluster.running]
    visit = run_in_thread(partial(health.visit_site, cluster, release, hanging=hanging))
    daily = run_in_thread(partial(describe_newest_daily, cluster)) if release.has_backup is False else None
    _show_machines(cluster, console, release, origins.result())
    if neighbours := describe_neighbours(cluster):
        console.note(neighbours)
    if daily is not None:
        console.note(daily.result())
    for line in (*_describe_data(cluster.status), *copies.result()):
        console.note(line)
    console.note("")
    if console.verbosity > 1:
        _show_tables(console, machines)
    workers = health.worker_problems(cluster, release)
    report = visit.result()
    for warning in (*report.warnings, *_describe_conditions(cluster, console, release)):
        console.note(f"Warning: {warning}")
    problems = [problem.with_fix for problem in find_problems(cluster, release)]
    problems = problems or _find_idle_servers(cluster)
    problems += [*report.problems, *report.wrong_records, *workers]
    print_verdict(cluster, console, release, problems)
    return 1 if problems else 0


def _survey(cluster: Cluster) -> None:
    """Read the facts and the status. Wait for ssh's timeout only if a silent machine may be alive."""

    def greet(machine: Machine) -> None:
        machine.resolve()
        machine.read_facts()

    deadline = time.monotonic() + _SHORT_WAIT
    greetings = {machine: run_in_thread(partial(greet, machine)) for machine in cluster.machines}
    wait(greetings.values(), return_when=FIRST_COMPLETED)
    # A node waits for a dead one, too, so both waits run at the same time.
    statuses: dict[Machine, Status] = {}
    early = _read_status([machine for machine in cluster.machines if greetings[machine].done()], statuses)
    wait(greetings.values(), timeout=max(0.0, deadline - time.monotonic()))
    for machine, greeting in greetings.items():
        try:
            if not greeting.done() and machine.name in early.unreachable:
                raise Unreachable(f"{machine} answers neither this computer nor the other machines.")
            greeting.result()
        except Unreachable as error:
            cluster.give_up(machine, error)
    cluster.status = _read_status(cluster.machines, statuses)


def _read_status(machines: Iterable[Machine], known: dict[Machine, Status]) -> Status:
    """Return the status of a node with the newest settings. Prefer one that sees a primary. `known` is a cache."""
    running = [machine for machine in machines if machine.facts.service == "active" and machine.facts.current]
    running.sort(key=lambda machine: (-machine.facts.generation, machine.is_witness, machine not in known))
    for machine in running:
        with suppress(Unreachable):
            if machine not in known:
                known[machine] = machine.read_status()
            if any(node.role == "primary" for node in known[machine].nodes):
                return known[machine]
    return next((known[machine] for machine in running if machine in known), NOT_RUNNING)


def _read_origins(cluster: Cluster, machines: Sequence[Machine]) -> dict[str, str]:
    """Return the description of the machines' other releases and of the previous one, by id."""
    newest = machines[0].facts
    origins = {}
    for id in {newest.previous, *(machine.facts.current for machine in machines)} - {"", newest.current}:
        with suppress(DeployError):  # a running deploy may have removed it
            origins[id] = describe_release(cluster, read_stored(cluster, id))
    return origins


def _show_machines(cluster: Cluster, console: Console, release: Release, origins: Mapping[str, str]) -> None:
    console.note(f"https://{release.domain}/ runs {describe_release(cluster, release)}.")
    if cluster.newest and cluster.newest.facts.previous in origins:
        console.note(f"Before that, it ran {origins[cluster.newest.facts.previous]}.")
    console.note("")
    for machine in sorted((*cluster.machines, *cluster.absent), key=lambda machine: machine.name):
        line = f"{machine} {_describe_machine(cluster, machine)}."
        if machine.facts.current in origins:
            line += f" It has {origins[machine.facts.current]}."
        console.note(line)


def _describe_machine(cluster: Cluster, machine: Machine) -> str:
    facts = machine.facts
    if facts.os and not facts.current:
        return "is not set up"
    if machine in cluster.absent:
        return "does not answer"
    if facts.service != "active":
        return "is on, but does not run the site"
    if machine.is_witness:
        return "only helps to choose the primary (witness)"
    server = _SERVER_STATES.get(facts.server_state, "runs no server")
    role = _ROLES.get(cluster.status.node(machine.name).role or "")
    return f"{server}, and {role}" if role else "is on, but its data is unavailable"


def _describe_data(status: Status) -> Iterator[str]:
    for backup in status.backups:
        if not backup.error:  # a problem describes that
            yield f"The backup of {backup.database} is {formatted_duration(backup.behind)} behind."
    for name, space in status.spaces.items():
        if space.is_worth_shrinking:
            yield (
                f"{filesizeformat(space.unused)} of {name} are unused. SQLite reuses this space, and the subcommand "
                "`shrink` frees it."
            )


def _describe_kept_copies(machines: Sequence[Machine]) -> list[str]:
    answers = {machine: run_in_thread(partial(machine.ask, "kept_copies")) for machine in machines}
    lines = []
    for machine, answer in answers.items():
        with suppress(Unreachable):  # the visit reports that
            # Each line has a size in bytes, and a path.
            for size, path in re.findall(r"(?m)^(\d+)\s+([\w/-]+)$", answer.result()):
                kept = filesizeformat(int(size))
                lines.append(f"{machine.name} keeps {kept} of old data in {path} until you delete it.")
    return lines


def _show_tables(console: Console, machines: Sequence[Machine]) -> None:
    node = next((machine for machine in machines if machine.facts.service == "active"), machines[0])
    text = node.call(*node.manage_command, "litefs_status", may_fail=True)
    # Leave out its verdict, the last paragraph, which covers only the nodes. Deployed releases cannot omit it.
    tables = text.decode(errors="replace").strip().rpartition("\n\n")[0]
    console.note(f"{tables}\n\n")


def _describe_conditions(cluster: Cluster, console: Console, release: Release) -> Iterator[str]:
    if cluster.is_locked_by_other:
        yield "Another command of litefs_deploy is running, so the problems may be temporary."
    yield from describe_lost_nodes(cluster)
    if release.python and (age := describe_age(release.python, date.today())):
        yield (
            f"{age} apt does not update it. Run `{console.command('--update-requirements')}`, without a patch number "
            "in .python-version."
        )
    if old := too_old(cluster):
        yield f"The litefs_django on {names(old)} is too old for most subcommands. A deploy upgrades it."
    elif not cluster.absent and not any(map(cluster.is_outdated, cluster.machines)):
        for machine in needing_restart(cluster.running, release):
            command = console.command("restart", machine.name)
            yield f"{machine.name} still uses earlier settings, variables or packages. Run `{command}`."


def _find_idle_servers(cluster: Cluster) -> list[str]:
    """Return the servers that do not serve, although no node reports a problem yet."""
    return [
        f"{machine.name} serves no pages yet. If this lasts, `litefs_deploy logs {machine.name}` shows the reason."
        for machine in cluster.data_nodes
        if not machine.facts.serving
    ]
