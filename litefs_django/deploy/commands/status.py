"""`litefs_deploy status`: the releases, the nodes, and the problems of the site. It takes no lock."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

from django.template.defaultfilters import filesizeformat

from litefs_django._litefs.health.deploy_commands import how_to_replace
from litefs_django._litefs.health.rules import Rule
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django.db.moments import format_moment
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Status
from litefs_django.deploy.machines.machine import MANAGE, Machine, names
from litefs_django.deploy.machines.preflight import connect_to_deployed
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.upgrading import too_old

_NOT_SERVING = (Rule.NODE_DOWN, Rule.VOTER_UNREACHABLE, Rule.RELEASE_FAILED, Rule.RELEASE_OUTDATED, Rule.SERVER_HELD)


def show_status(cluster: Cluster, console: Console, *, is_brief: bool = False) -> int:
    """Print the release of each machine, litefs_status, and what fails for visitors. Return 1 if something is wrong."""
    machines = connect_to_deployed(cluster)
    release = machines[0].read_release(machines[0].facts.current)
    visit = run_in_thread(lambda: health.visit_site(cluster, release))
    lacking = _show_releases(cluster, console, release_id=machines[0].facts.current)
    _show_origins(console, machines)
    _show_kept_copies(cluster, console, machines)
    console.note("")
    # The problems below come from this status. Unlike `read_status`, it is from the node that has printed the tables.
    cluster.status = _ask_node(console, machines, shows_tables=not is_brief)
    flaws, warnings = visit.result()
    if old := too_old(cluster):
        warnings.append(f"The litefs_django on {names(old)} is too old for most subcommands. A deploy upgrades it.")
    for warning in warnings:
        console.note(f"Warning: {warning}")
    flaws += _find_release_problems(cluster, console, release, lacking)
    problems = cluster.list_problems(*flaws, *health.worker_problems(cluster, release))
    if problems:
        console.note(f"Not healthy:\n{problems}")
        return 1
    console.note("Healthy.")
    return 0


def _find_release_problems(cluster: Cluster, console: Console, release: Release, lacking: Sequence[str]) -> list[str]:
    """Return the reason why the `lacking` machines do not serve the release, unless litefs_status reports it."""
    if unfinished := cluster.unfinished:
        return [unfinished.with_fix]
    new = [machine.name for machine in cluster.machines if not machine.facts.current and machine.name in release.nodes]
    if new:
        return [f"New machines have no release yet. To set them up, run `{console.command('replace', *new)}`."]
    reported = {problem.node for problem in cluster.problems if problem.rule in _NOT_SERVING}
    if set(lacking) - reported:
        return ["Not all machines serve the newest release. Start those that are down, and deploy."]
    return []


def _show_releases(cluster: Cluster, console: Console, release_id: str) -> list[str]:
    """Print the release of each machine. Return the names of those that do not serve this one."""
    lacking = [machine.name for machine in cluster.absent]
    for machine in cluster.machines:
        # A witness has no server.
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
        return "commit and date not recorded"
    packed = f"packed {format_moment(release.packed_at)}"
    if not release.commit:
        return f"no git commit, {packed}"
    changes = "with uncommitted changes" if release.has_uncommitted_changes else "without changes"
    return f"commit {release.commit[:12]} {changes}, {packed}"


def _show_kept_copies(cluster: Cluster, console: Console, machines: Sequence[Machine]) -> None:
    for machine, lines in cluster.each(lambda node: node.ask("kept_copies"), machines, may_die=True).items():
        # Each line has a size in bytes, and a path.
        for size, path in re.findall(r"(?m)^(\d+)\s+([\w/-]+)$", lines):
            console.note(f"{machine.name} keeps {filesizeformat(int(size))} of old data in {path} until you delete it.")


def _ask_node(console: Console, machines: Sequence[Machine], *, shows_tables: bool) -> Status:
    """Return the status from a running node, and print its tables."""
    node = next((machine for machine in machines if machine.facts.service == "active"), machines[0])
    status = run_in_thread(node.read_status)
    if shows_tables:
        text = node.call(*MANAGE, "litefs_status", may_fail=True)
        # Leave out its verdict, the last paragraph, which covers only the nodes. Deployed releases cannot omit it.
        tables = text.decode(errors="replace").strip().rpartition("\n\n")[0]
        console.note(f"{tables}\n\n")
    return status.result()
