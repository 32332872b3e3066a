"""Tries a release before visitors see it: the trial starts it, and the rehearsal migrates a copy of the data."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from litefs_django.conf.settings import DEFAULT_FORWARDING_TIMEOUT
from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.preflight import require_space
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout.holding import describe_served
from litefs_django.deploy.rollout.switching import can_forward_page
from litefs_django.system.json_records import from_json

_MARGIN = 2  # an estimate can be wrong by this factor
_LOCK_TIMEOUT = DEFAULT_FORWARDING_TIMEOUT / 2  # seconds; the default of "timeout" in db/backends/sqlite3/base.py
_LONG_HOLD = 10.0  # seconds from which a deploy says how pages can be served meanwhile
SHORT_LOCK = 2.0  # seconds; beside a longer transaction, waiting writes would take all threads


@dataclass(frozen=True, kw_only=True)
class _TrialResult:
    """The result of the task `trial` on one machine, in on_machine/tasks.py."""

    is_migrated: bool
    has_later_migrations: bool  # True if the databases have migrations that the release lacks
    flaws: dict[str, str]  # of the page
    untried: Sequence[str] = ()  # sentences about what could not run in isolation
    unshared: tuple[dict[str, Any], ...] = ()
    extras: Sequence[str] = ()  # that the settings need
    has_alerts: bool | None = None


class Trial(NamedTuple):
    needs_rehearsal: bool  # False if the primary has all migrations of the release, or they were rehearsed
    migrated: list[Machine]  # those that had all migrations, if the primary had them, too


def try_release(cluster: Cluster, console: Console, release: Release, *, has_new_variables: bool = False) -> Trial:
    """Start the release on the machines where it does not serve yet. Raise DeployError if it fails."""
    machines = [machine for machine in cluster.machines if has_new_variables or _needs_trial(machine, release)]
    if not machines:
        return Trial(needs_rehearsal=False, migrated=[])
    found = _try_on(cluster, console, release, machines)
    if cluster.primary in found and found[cluster.primary].has_later_migrations:
        check_not_older(cluster, console, release, cluster.primary.facts.current)
    migrated = [machine for machine, result in found.items() if result.is_migrated]
    if cluster.primary in migrated:
        return Trial(needs_rehearsal=False, migrated=migrated)
    # A primary that needed no trial serves the release already.
    return Trial(needs_rehearsal=cluster.primary is None or cluster.primary in found, migrated=[])


def try_variables(cluster: Cluster, console: Console, release: Release) -> str:
    """Start the running release with new variables. Return why they need a deploy, or "". Raise DeployError."""
    found = _try_on(cluster, console, release, cluster.machines)
    result = found[cluster.wait_for_primary()]
    if not result.is_migrated:
        return "With these variables, the site has further migrations. Deploy to apply them."
    if (list(result.extras), result.has_alerts) != (list(release.extras), release.has_alerts):
        return "These variables turn the alerts, the backup or the metrics on or off. Deploy to do that."
    return ""


def _try_on(
    cluster: Cluster, console: Console, release: Release, machines: list[Machine]
) -> dict[Machine, _TrialResult]:
    can_forward = can_forward_page(cluster, release)

    def try_on(machine: Machine) -> _TrialResult:
        path = release.check_path if can_forward or machine is cluster.primary else ""
        arguments = page_arguments(cluster, release) | {"path": path}
        # A first deploy visits the admin later, when the machines have their data.
        visits_admin = machine is cluster.primary and cluster.newest is not None
        return from_json(_TrialResult, machine.task(release.id, "trial", **arguments, visits_admin=visits_admin))

    with console.step(f"Trying the release on {names(machines)}"):
        try:
            found = cluster.each(try_on, machines)
        except DeployError as error:
            raise as_failed_trial(error) from error
        if cluster.primary in found:  # a replica may have received its page from the primary's release
            health.refuse_new_flaws(cluster, release, found[cluster.primary].flaws)
    _warn_after_trial(cluster, console, list(found.values()))
    return found


def _warn_after_trial(cluster: Cluster, console: Console, results: Sequence[_TrialResult]) -> None:
    for result in results:
        for warning in result.untried:
            console.warn_if_new(warning)
    if len(cluster.deploy.data_nodes) > 1:
        for unshared in health.read_unshared(result.unshared for result in results):
            console.warn_once(unshared.describe(layout.SETTINGS_FILE))


def as_failed_trial(error: DeployError) -> DeployError:
    message = f"{error}\n\nThe trial has failed. No machine was switched."
    if re.search(r"^(ImportError|OSError): ", str(error), re.MULTILINE):  # as a loader of C libraries raises them
        message += '\nIf the machines lack a library, add its Debian package to LITEFS_DEPLOY["PACKAGES"].'
    return DeployError(message)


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


@dataclass(frozen=True, kw_only=True)
class Rehearsal:
    """The result of the task `rehearse`, in on_machine/rehearsal.py. Times are in seconds."""

    names: Sequence[str]  # of the new migrations
    aliases: Sequence[str] = ()  # of the databases that they change
    are_additions: bool = False
    obstacles: Sequence[str] = ()  # to a rollback
    deletes_data: bool = False  # True if they drop a table or a column, or delete rows
    flaws: Mapping[str, str] = field(default_factory=dict)  # of the page
    untried: Sequence[str] = ()  # sentences about what could not run in isolation
    lost_columns: Sequence[str] = ()
    lost_rows: Sequence[str] = ()  # a text for each table
    unknown: Sequence[str] = ()  # the applied migrations that the release lacks
    is_measured: bool = False
    seconds: float = 0  # on the copy
    pause: float = 0  # the estimate for a hold
    lock: float = 0  # the estimate for the longest transaction
    space: int = 0  # bytes

    def needs_hold(self, *, keeps_serving: bool) -> bool:
        are_quick_additions = self.are_additions and self.lock < SHORT_LOCK
        return not keeps_serving and not are_quick_additions


class Migrations(NamedTuple):
    """The migrations that a deploy will apply. `aliases` are those of the databases that they change."""

    names: Sequence[str]
    aliases: Sequence[str]
    needs_hold: bool
    are_additions: bool


def rehearse(cluster: Cluster, console: Console, release: Release, *, keeps_serving: bool) -> Migrations | None:
    """Try the new migrations, and return them, or None. Raise DeployError if they cannot run, or the user cancels."""
    primary = cluster.wait_for_primary()
    with console.step("Trying the migrations on a copy of the database"):
        try:
            found = from_json(Rehearsal, primary.task(release.id, "rehearse", **page_arguments(cluster, release)))
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe rehearsal has failed. The database is unchanged.") from error
    report_rehearsal(cluster, console, release, found)
    if not found.names:
        return None
    holds = found.needs_hold(keeps_serving=keeps_serving)
    if not found.is_measured:
        warnings = ["the migrations may fail on the real database, and requests will wait for an unknown time."]
        console.note(f"{describe_served(cluster)}{_advise_reads(cluster)}")
    elif holds:
        warnings = _announce_hold(cluster, console, found.pause)
    else:
        warnings = _announce_lock(console, found)
    if found.obstacles:
        warnings.append(f"a rollback will not be possible: {'; '.join(found.obstacles)}.")
    _confirm(console, warnings, is_loss=found.deletes_data)
    return Migrations(found.names, found.aliases, holds, found.are_additions)


def rehearse_first(cluster: Cluster, console: Console, release: Release) -> None:
    """Try the migrations and the pages of a new site. Raise DeployError if they fail."""
    primary = cluster.wait_for_primary()
    with console.step("Trying the site on a copy of the database"):
        try:
            untried = primary.task(release.id, "rehearse_first", **page_arguments(cluster, release))
        except Unreachable:
            raise
        except DeployError as error:
            raise DeployError(f"{error}\n\nThe rehearsal has failed. Nothing was served.") from error
    _warn(console, untried)


def _warn(console: Console, warnings: Sequence[str]) -> None:
    for warning in warnings:
        console.note(f"Warning: {warning}")


def _confirm(console: Console, warnings: Sequence[str], *, is_loss: bool) -> None:
    _warn(console, warnings)
    if is_loss:
        console.confirm_loss("Apply these migrations, which delete data")
    elif warnings:
        console.confirm("Continue")


def report_rehearsal(cluster: Cluster, console: Console, release: Release, found: Rehearsal) -> None:
    """Print the result of a rehearsal. Raise DeployError if the release has new flaws, or its migrations cannot run."""
    health.refuse_new_flaws(cluster, release, found.flaws)
    if found.names:
        result = f"{found.seconds:.1f} s on the copy" if found.is_measured else "not tried"
        console.note(f"Migrations: {', '.join(found.names)} ({result})")
    _warn(console, found.untried)
    if found.lost_rows:
        console.note(f"Warning: the migrations delete rows: {'; '.join(found.lost_rows)}.")
    if lost := found.lost_columns:
        verb = "would" if found.is_measured else "may"
        problem = (
            f"These migrations {verb} erase columns that this release lacks, with their data: {', '.join(lost)}. The "
            f"database has migrations that this release lacks, as after a rollback: {', '.join(found.unknown)}. "
            "They would still count as applied. Add their files and fields to this release, run makemigrations "
            "--merge, and deploy again."
        )
        console.insist(problem, "Erase the columns")
    if found.names:
        require_space(cluster, found.space, "The migrations need")


def _announce_hold(cluster: Cluster, console: Console, seconds: float) -> list[str]:
    """Say how long visitors will wait. Return the warnings, which need the owner's approval."""
    advice = _advise_reads(cluster) if seconds >= _LONG_HOLD else ""
    console.note(f"Requests will wait for about {math.ceil(seconds)} s. {describe_served(cluster)}{advice}")
    if seconds * _MARGIN <= layout.MAX_WAIT:
        return []
    verb = "will" if seconds > layout.MAX_WAIT else "may"
    return [f"some requests {verb} fail. After {layout.MAX_WAIT} s, they get the status 503, and nothing is saved."]


def _advise_reads(cluster: Cluster) -> str:
    """Return a further line that names READS, or "" if the site has them."""
    if any(machine.facts.has_reads for machine in cluster.running):
        return ""
    return '\nTo keep pages available, list them in LITEFS["READS"], and deploy that first, without the migrations.'


def _announce_lock(console: Console, found: Rehearsal) -> list[str]:
    """Say that the site keeps serving, or return a warning if a migration would lock it out."""
    if found.lock * _MARGIN <= _LOCK_TIMEOUT:
        console.note("The running release serves during the migrations.")
        return []
    return [
        f"a migration locks the database for about {math.ceil(found.lock)} s, so requests may fail with the status "
        "500. Without --keep-serving, they wait instead."
    ]


def page_arguments(cluster: Cluster, release: Release) -> dict[str, str]:
    """Return the arguments of the tasks that start a server."""
    return {"release": str(cluster.layout.RELEASES / release.id), "domain": release.domain, "path": release.check_path}
