"""Returns the machines to the last release that has served (DESIGN.md, "Migrations that stay", and "Going back")."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from litefs_django.deploy.common.intent import DEPLOY, Intent
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Call, Machine, names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.data_change import change_data
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.moving_uploads import check_sharing
from litefs_django.deploy.rollout.old_secrets import OldSecrets, describe_lacking, find_lacking
from litefs_django.deploy.rollout.rebuilding import record_key
from litefs_django.deploy.rollout.starting import start_nodes
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.system.json_records import from_json

_EDITS_ARE_SKIPPED = "A deploy skips an applied migration even if you edit it, so put a correction into a new one."


@dataclass(frozen=True, kw_only=True)
class WayBack:
    """The result of the task `plan_way_back` in the release `source`, which unapplies the migrations `names`."""

    source: str = ""
    names: Sequence[str] = ()
    obstacles: Sequence[str] = ()
    endangered: Sequence[str] = ()
    warnings: Sequence[str] = ()
    own_code: Sequence[str] = ()  # those of `names` that run the site's own code or SQL
    kept: Sequence[str] = ()  # migrations that stay applied

    def describe_kept(self) -> str:
        return f"Migrations that stay applied: {', '.join(self.kept)}. {_EDITS_ARE_SKIPPED}"


class Comparison(NamedTuple):
    way: WayBack
    known: list[str]  # the migrations of the target
    may_migrate: bool  # True if a release that has not served may still migrate


class Links(NamedTuple):
    target: str
    previous: str  # the release for a later rollback, or ""


class FailedDeploy(NamedTuple):
    running: Sequence[Machine]  # the machines whose nodes ran before it
    migrations: Sequence[str]  # those that it has brought


def roll_back(cluster: Cluster, console: Console, directory: Path, *, replaces_secrets: bool) -> None:
    """Finish an interrupted rollback, undo a deploy that has not served, or return to the release before."""
    if cluster.newest is not None:
        installing.enroll_machines(cluster, installing.cluster_secrets(cluster))
    history = History(cluster)
    last = history.last
    links = choose_links(cluster, history)
    target = links.target
    if history.late:
        console.note(f"The last rollback or restore has not reached {names(history.late)}. The site keeps its release.")
    if last.action == "rollback" and last.is_done and target != history.good:
        # A job may be a retry, or may react to a failed deploy that has already rolled back.
        problem = (
            f"The last rollback, to release {history.good}, is complete. Another one goes further back, to {target}, "
            "so it needs your confirmation in a terminal."
        )
        console.insist(problem, "Go further back")
    has_approval = replaces_secrets or history.is_rolling_back  # the first run has asked before it stored its intent
    OldSecrets.find(cluster, history.deployed, target).confirm(console, has_approval=has_approval)
    # A deploy that has pinned the machines may have moved the uploads, although it has not switched.
    present = last.target if last.action == DEPLOY and is_any_pinned(cluster) else history.deployed
    for id in dict.fromkeys([history.deployed, present]):
        if any(id in machine.facts.releases for machine in cluster.machines) and not history.is_rolling_back:
            releases = installing.read_stored(cluster, id), installing.read_stored(cluster, target)
            check_sharing(console, *releases, "Roll back nevertheless")
    release = _go_back(cluster, console, directory, history, links)
    record_key(cluster, console, release)
    finish(cluster, console, release)


def choose_links(cluster: Cluster, history: History) -> Links:
    """Return the releases of a rollback. Raise DeployError if there is none."""
    last = history.last
    if history.is_removing or (history.has_unsettled_data and last.action != "rollback"):
        raise DeployError("`litefs_deploy rollback` cannot run while another command is unfinished.")
    if history.is_rolling_back:
        target = last.target
        previous = last.previous
    elif history.late or history.others:  # a machine lacks the good release, or a later one has not served
        target = history.good
        previous = history.before_good
    else:
        target = history.before_good
        previous = ""
        if not target and any(machine.facts.current not in ("", history.good) for machine in cluster.machines):
            # The site cannot go further back, but the machines with another release can still join it.
            target = history.good
    if not target:
        raise DeployError("There is no release to roll back to: the machines keep only the one before the last deploy.")
    if cluster.is_too_old(target):
        raise DeployError(_describe_too_old(target))
    return Links(target, previous)


def _describe_too_old(release: str) -> str:
    return (
        f"A rollback to release {release} is not possible, because its litefs_django is too old. Deploy a correction, "
        "or that release's code with this version of litefs_django."
    )


def roll_back_failure(
    cluster: Cluster, console: Console, directory: Path, error: NotServing, deploy: FailedDeploy
) -> DeployError:
    """Go back after a failed switch. Return the error for the owner, which says whether that has worked."""
    failed = cluster.intent
    assert failed is not None
    if failed.last_good in ("", failed.target):
        return error
    if cluster.is_too_old(failed.last_good):
        return DeployError(f"{error}\n{_describe_too_old(failed.last_good)} {_EDITS_ARE_SKIPPED}")
    console.note(f"Release {failed.target} failed to serve requests. Rolling back to {failed.last_good}.")
    try:
        cluster.each(Machine.read_facts, may_die=True)
        if lacking := find_lacking(cluster, failed.last_good):
            console.note(describe_lacking(failed.last_good, lacking))
        cluster.read_status()
        history = History(cluster, has_failed=True)
        release = _go_back(cluster, console, directory, history, Links(failed.last_good, failed.earlier), deploy)
        cluster.mark_as_done()
    except DeployError as second:
        return DeployError(
            f"{error}\nThe site was not rolled back, and may be unable to save anything. Correct the release, and "
            f"deploy again. {_EDITS_ARE_SKIPPED}\n{second}"
        )
    lines = [f"{error} All machines run release {release.id} again."]
    with suppress(DeployError):  # only now, because the site may have been down
        lines += replace(OldSecrets.find(cluster, failed.target, failed.last_good), lacking=[]).describe()
    return DeployError("\n".join(lines))


def _go_back(
    cluster: Cluster,
    console: Console,
    directory: Path,
    history: History,
    links: Links,
    failed: FailedDeploy | None = None,
) -> Release:
    """Install the target, unapply the later migrations, and switch. Return the release that runs then.

    After a `failed` deploy, this asks nothing, and unapplies only that one's migrations.
    """
    machines = failed.running if failed else cluster.machines
    # Read these first: `start_nodes` may make the target a machine's current release.
    currents = [machine.facts.current for machine in cluster.data_nodes]
    release = installing.install_stored(cluster, console, links.target, directory, cluster.deploy.machines)
    if cluster.primary is None:
        start_nodes(cluster, console, release, is_new_cluster=False)
    sources = find_sources(cluster, history, {links.target, release.id})
    for id in sources:
        installing.install_stored(cluster, console, id, directory)

    with console.step("Comparing the migrations of both releases"):
        primary = cluster.wait_for_primary()
        way, known, may_migrate = compare(primary.task, primary, sources, currents, release.id)
    intent = _plan(history, Links(release.id, links.previous), way, primary)
    _confirm(console, way, intent, failed)

    def check_again() -> None:
        if may_migrate and find_way_back(primary.task, sources, known, release.id).names != way.names:
            raise DeployError(
                "A release has migrated meanwhile. Use `litefs_deploy rollback` to see what has to be unapplied."
            )

    switch = Switch(cluster, console, release, intent)
    switch.begin()
    if way.names:
        call = Call.of_task(way.source, "unapply", {"known": known, "directory": intent.copy})
        with console.step("Unapplying the migrations and switching, while requests wait"):
            change_data(cluster, console, history, primary, call, check_again)
            switch.verify()
    elif may_migrate:
        switch.together("Switching, while requests wait", check_again)
    else:
        switch.one_by_one(needs_health=failed is None)
    if intent.copy:
        console.note(f"The databases as they were before are in {intent.place_of_copy}.")
    switch.complete(machines)
    return release


def _plan(history: History, links: Links, way: WayBack, primary: Machine) -> Intent:
    """Return the intent, with the place for the copy of the databases."""
    changes_data = bool(way.names) or history.has_unsettled_data
    intent = history.plan(links.target, links.previous, action="rollback", changes_data=changes_data)
    last = history.last
    if not last.is_done:
        # Only the copy of the first attempt has the data of the columns that are gone.
        intent = replace(intent, copy=last.copy, copied_on=last.copied_on)
    if not way.names:
        return intent
    copy = intent.copy or f"{primary.layout.STATE}/before_rollback/{datetime.now(UTC):%Y-%m-%dT%H%M%S}"
    return replace(intent, copy=copy, copied_on=list(dict.fromkeys([*intent.copied_on, primary.name])))


def _confirm(console: Console, way: WayBack, intent: Intent, failed: FailedDeploy | None) -> None:
    """Print what happens to the migrations. Raise DeployError unless they may be unapplied."""
    if failed is not None:
        need_approval = [name for name in way.names if name in way.own_code or name not in failed.migrations]
        if need_approval:
            raise DeployError(
                f"These migrations stay applied unless you use `litefs_deploy rollback`: {', '.join(need_approval)}. "
                "They run your own code or SQL, or an earlier deploy has applied them."
            )
    if way.names:
        console.note(
            f"Migrations to unapply: {', '.join(way.names)}. Data in the tables and columns that they added will "
            f"remain only in a copy of the databases, in {intent.place_of_copy}."
        )
        for warning in way.warnings:
            console.note(f"Warning: {warning}")
        if failed is None:
            console.confirm_loss("Unapply these migrations")
    if way.kept:
        console.note(way.describe_kept())


def find_sources(cluster: Cluster, history: History, targets: set[str]) -> list[str]:
    """Return the releases whose migrations a rollback may have to unapply."""
    stored = {id for machine in cluster.machines for id in machine.facts.releases} - targets
    return [id for id in dict.fromkeys([*history.others, history.good]) if id in stored]


def compare(
    task: Callable[..., Any], primary: Machine, sources: Sequence[str], currents: Sequence[str], target: str
) -> Comparison:
    """Compare the migrations of the `sources` and the target. `currents` are the machines' current releases."""
    known = task(target, "known_migrations")
    way = find_way_back(task, sources, known, target)
    # A server migrates when it starts, so a current release that does not serve on the primary may still do that.
    starting = set(sources).intersection(currents) - {primary.facts.serving}
    may_migrate = any(set(task(id, "known_migrations")) - set(known) for id in starting)
    return Comparison(way, known, may_migrate)


def find_way_back(task: Callable[..., Any], sources: Sequence[str], known: Sequence[str], target: str) -> WayBack:
    """Return the migrations to unapply. Raise DeployError if a rollback is not possible."""
    ways = [from_json(WayBack, task(id, "plan_way_back", known=known), source=id) for id in sources]
    # One release has to unapply them all.
    longest = max(ways, key=lambda way: len(way.names), default=WayBack())
    obstacles = [obstacle for way in ways for obstacle in way.obstacles]
    for way in ways:
        obstacles += [f"release {longest.source} lacks {name}" for name in way.names if name not in longest.names]
    if longest.endangered:  # only in the release that unapplies: it may have migrations that the others lack
        obstacles.append(
            f"release {longest.source} lacks {', '.join(longest.endangered)}, which an earlier rollback may have left "
            f"applied. Unapplying {', '.join(longest.names)} could damage its data. Deploy a correction, or use "
            "`litefs_deploy restore`"
        )
    if obstacles:
        raise DeployError(
            f"A rollback to release {target} is not possible: {'; '.join(dict.fromkeys(obstacles))}.\n"
            "`litefs_deploy restore` lists the copies from before the migrations."
        )
    kept = {name for way in ways for name in way.kept} - set(longest.names)
    return replace(longest, kept=sorted(kept)) if kept else longest
