"""The trial: a test start of a release on the machines, before visitors see it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.installing import page_arguments
from litefs_django.deploy.rollout.switching import can_forward_page


@dataclass(frozen=True, kw_only=True)
class _Result:
    """The result of the task `trial` on one machine, in on_machine/tasks.py."""

    is_migrated: bool
    has_later_migrations: bool  # True if the databases have migrations that the release lacks
    flaws: dict[str, str]  # of the page
    unshared: tuple[dict[str, Any], ...] = ()


class Trial(NamedTuple):
    needs_rehearsal: bool  # False if the primary has all migrations of the release, or they were rehearsed
    migrated: list[Machine]  # those that had all migrations, if the primary had them, too


def try_release(cluster: Cluster, console: Console, release: Release) -> Trial:
    """Start the release on the machines where it does not serve yet. Raise DeployError if it fails."""
    machines = [machine for machine in cluster.machines if _needs_trial(machine, release)]
    if not machines:
        return Trial(needs_rehearsal=False, migrated=[])
    can_forward = can_forward_page(cluster, release)

    def try_on(machine: Machine) -> _Result:
        path = release.check_path if can_forward or machine is cluster.primary else ""
        return from_json(_Result, machine.task(release.id, "trial", **page_arguments(release) | {"path": path}))

    with console.step(f"Trying the release on {names(machines)}"):
        try:
            found = cluster.each(try_on, machines)
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe trial has failed. No machine was switched.") from error
        if cluster.primary in found:  # a replica may have got its page from the primary's release
            health.refuse_new_flaws(cluster, release, found[cluster.primary].flaws)
    if len(cluster.deploy.data_nodes) > 1:
        for unshared in health.read_unshared(result.unshared for result in found.values()):
            console.warn_once(unshared.describe(layout.SETTINGS_FILE))
    if cluster.primary in found and found[cluster.primary].has_later_migrations:
        check_not_older(cluster, console, release, cluster.primary.facts.current)
    migrated = [machine for machine, result in found.items() if result.is_migrated]
    if cluster.primary in migrated:
        return Trial(needs_rehearsal=False, migrated=migrated)
    # A primary that needed no trial serves the release already.
    return Trial(needs_rehearsal=cluster.primary is None or cluster.primary in found, migrated=[])


def _needs_trial(machine: Machine, release: Release) -> bool:
    return machine.facts.serving != release.id and not (machine.is_witness and machine.facts.current == release.id)


def check_not_older(
    cluster: Cluster, console: Console, release: Release, deployed: str, *, may_be_broken: bool = False
) -> None:
    """Stop a checkout that is older than the `deployed` release, and may not work with the tables.

    With `may_be_broken`, skip the check if the deployed release cannot run: this deploy may be its repair.
    """
    primary = cluster.wait_for_primary()
    known = primary.task(release.id, "known_migrations")
    try:
        later = primary.task(deployed, "plan_way_back", known=known)["names"]
    except DeployError as error:
        if isinstance(error, Unreachable) or not may_be_broken:
            raise
        return
    apps = {name.partition(".")[0] for name in known}
    lacking = [name for name in later if name.partition(".")[0] in apps]
    if lacking:
        problem = (
            f"The database has migrations that this release lacks: {', '.join(lacking)}. Its queries may fail. "
            "Merge the deployed version first, or use `litefs_deploy rollback`."
        )
        console.insist(problem, "Deploy nevertheless")
