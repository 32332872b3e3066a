"""Status and management commands, from the user's computer. They take no lock."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress

from django.template.defaultfilters import filesizeformat

from litefs_django._litefs.health.deploy_commands import how_to_replace
from litefs_django._litefs.health.rules import Rule
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django.db.moments import format_moment
from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import connect_to_deployed
from litefs_django.deploy.rollout.upgrading import too_old

_MANAGE = (f"{layout.CURRENT}/run", "python", "manage.py")
_NOT_SERVING = (Rule.NODE_DOWN, Rule.VOTER_UNREACHABLE, Rule.RELEASE_FAILED, Rule.RELEASE_OUTDATED, Rule.SERVER_HELD)


def chosen(cluster: Cluster, machines: Sequence[Machine], node: str) -> Machine:
    machine = cluster.find(node)
    if machine not in machines:
        raise DeployError(f"{machine} does not run this site yet. Deploy first.")
    return machine


def manage(cluster: Cluster, arguments: Sequence[str], node: str | None = None) -> int:
    """Run a management command on `node`, or on the primary; without one, on another node. Return its exit code."""
    machines = connect_to_deployed(cluster)
    if node is not None:
        machine = chosen(cluster, machines, node)
    else:
        cluster.read_status()
        machine = cluster.primary or next((each for each in machines if each in cluster.running), machines[0])
        if machine is not cluster.primary:
            sys.stderr.write(f"No primary answers, so the command runs on {machine.name}.\n")
    if arguments[:1] == ["dbshell"]:
        machine.ask("install_packages", "sqlite3")
    if sys.stdin.isatty() and sys.stdout.isatty():
        return subprocess.call(machine.command(*_MANAGE, *arguments, options=("-t", "-oLogLevel=ERROR")))
    return machine.run(*_MANAGE, *arguments, output=sys.stdout.buffer)


def show_status(cluster: Cluster, console: Console, *, is_brief: bool = False) -> int:
    """Print the release of each machine, litefs_status, and what fails for visitors. Return 1 if something is wrong."""
    machines = connect_to_deployed(cluster)
    release = machines[0].read_release(machines[0].facts.current)
    visit = run_in_thread(lambda: health.visit_site(cluster, release))
    lacking = _show_releases(cluster, console, release_id=machines[0].facts.current)
    _show_origins(console, machines)
    _show_kept_copies(cluster, console, machines)
    console.note("")
    _read_nodes(cluster, console, machines, shows_tables=not is_brief)
    flaws, warnings = visit.result()
    if old := too_old(cluster):
        warnings.append(f"The litefs_django on {names(old)} is too old for most subcommands. A deploy upgrades it.")
    for warning in warnings:
        console.note(f"Warning: {warning}")
    new = [each.name for each in cluster.machines if not each.facts.current and each.name in release.nodes]
    if unfinished := cluster.unfinished:
        flaws.append(unfinished.with_fix)
    elif new:
        flaws.append(f"New machines have no release yet. To set them up, run `litefs_deploy replace {' '.join(new)}`.")
    elif set(lacking) - {problem.node for problem in cluster.problems if problem.rule in _NOT_SERVING}:
        flaws.append("Not all machines serve the newest release. Start those that are down, and deploy.")
    problems = cluster.list_problems(*flaws, *health.worker_problems(cluster, release))
    if problems:
        console.note(f"Not healthy:\n{problems}")
        return 1
    console.note("Healthy.")
    return 0


def _show_releases(cluster: Cluster, console: Console, release_id: str) -> list[str]:
    """Return the names of the machines that do not serve this release."""
    lacking = [machine.name for machine in cluster.absent]
    for machine in cluster.machines:
        state = machine.facts.service if machine.is_witness else machine.facts.server_state
        if machine.facts.current != release_id or state not in ("serving", "active"):
            lacking.append(machine.name)
        console.note(f"{machine}: release {machine.facts.current or 'none'}, {state or 'not running'}")
    for machine, error in cluster.absent.items():
        console.note(f"{error}\n  {how_to_replace(machine.name)}")
    return lacking


def _show_origins(console: Console, machines: Sequence[Machine]) -> None:
    """Describe the machines' releases, and the one for a rollback."""
    titles = {machine.facts.current: "Release" for machine in machines}
    titles.setdefault(machines[0].facts.previous, "Previous release")
    for id, title in titles.items():
        source = next((machine for machine in machines if id in machine.facts.stored), None)
        if source is None:
            continue
        with suppress(DeployError):  # a running deploy may have removed it
            console.note(f"{title} {id}: {_describe_origin(source, id)}")


def _describe_origin(machine: Machine, id: str) -> str:
    release = machine.read_release(id)
    if not release.packed_at:
        # Machine format 8 and older record neither the commit nor the date.
        return f"commit not recorded, installed {format_moment(int(machine.ask('installed_at', id)))}"
    packed = f"packed {format_moment(release.packed_at)}"
    if not release.commit:
        return f"no git commit, {packed}"
    changes = "with uncommitted changes" if release.has_uncommitted_changes else "without changes"
    return f"commit {release.commit[:12]} {changes}, {packed}"


def _show_kept_copies(cluster: Cluster, console: Console, machines: Sequence[Machine]) -> None:
    for machine, lines in cluster.each(lambda each: each.ask("kept_copies"), machines, may_die=True).items():
        for size, path in re.findall(r"(?m)^(\d+)\s+([\w/-]+)$", lines):
            console.note(f"{machine.name} keeps {filesizeformat(int(size))} of old data in {path} until you delete it.")


def _read_nodes(cluster: Cluster, console: Console, machines: Sequence[Machine], *, shows_tables: bool) -> None:
    node = next((each for each in machines if each.facts.service == "active"), machines[0])
    status = run_in_thread(node.read_status)
    if shows_tables:
        text = node.call(*_MANAGE, "litefs_status", may_fail=True)
        # The last paragraph is its verdict, which covers only the nodes.
        tables = text.decode(errors="replace").strip().rpartition("\n\n")[0]
        console.note(f"{tables}\n\n")
    cluster.status = status.result() or {"reasons": [f"litefs_status fails on {node.name}."]}
