"""Returns the machines to the last release that has served."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from litefs_django._litefs.system.json_records import from_json
from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Call, Machine, names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.data_change import change_data
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.history import History
from litefs_django.deploy.rollout.moving_uploads import check_sharing
from litefs_django.deploy.rollout.old_secrets import OldSecrets
from litefs_django.deploy.rollout.rebuilding import record_key
from litefs_django.deploy.rollout.starting import start_nodes
from litefs_django.deploy.rollout.switching import Switch

_EDITS_ARE_SKIPPED = "A deploy skips an applied migration even if you edit it, so put a correction into a new one."


@dataclass(frozen=True, kw_only=True)
class _WayBack:
    """The migrations that the release `source` has to unapply. `kept` are those that stay applied."""

    source: str = ""
    names: Sequence[str] = ()
    obstacles: Sequence[str] = ()
    endangered: Sequence[str] = ()
    warnings: Sequence[str] = ()
    own_code: Sequence[str] = ()
    kept: Sequence[str] = ()

    def describe_kept(self) -> str:
        return f"Migrations that stay applied: {', '.join(self.kept)}. {_EDITS_ARE_SKIPPED}"

    def as_call(self, known: Sequence[str], directory: str) -> Call:
        """Return the call that copies the databases into `directory`, and unapplies the migrations."""
        return Call.of_task(self.source, "unapply", {"known": known, "directory": directory})

    def needing_consent(self, new: Sequence[str]) -> list[str]:
        """Return the migrations that a failed deploy, which has applied the `new` ones, must leave."""
        return [name for name in self.names if name in self.own_code or name not in new]


def roll_back(cluster: Cluster, console: Console, directory: Path, *, replaces_secrets: bool) -> None:
    """Finish an interrupted rollback, undo a deploy that has not served, or return to the release before."""
    if cluster.newest is not None:
        installing.claim_machines(cluster, installing.cluster_secrets(cluster))
    history = History(cluster)
    last = history.last
    target, previous = choose_links(cluster, history)
    if history.late:
        console.note(f"The last rollback or restore has not reached {names(history.late)}. The site keeps its release.")
    if last.action == "rollback" and last.is_done and target != history.good:
        console.confirm(f"The last rollback, to release {history.good}, is complete. Go further back, to {target}")
    is_begun = last.action == "rollback" and not last.is_done
    OldSecrets.find(cluster, history.deployed, target).confirm(console, has_consent=replaces_secrets or is_begun)
    if not is_begun:
        _check_sharing(cluster, console, history.deployed, target)
    release = _go_back(cluster, console, directory, history, (target, previous), cluster.machines)
    record_key(cluster, console, release)
    finish(cluster, console, release)


def _check_sharing(cluster: Cluster, console: Console, deployed: str, target: str) -> None:
    if any(deployed in machine.facts.stored for machine in cluster.machines):
        present, earlier = (installing.find_stored(cluster, id).read_release(id) for id in (deployed, target))
        check_sharing(cluster, console, present, earlier, "Roll back nevertheless")


def choose_links(cluster: Cluster, history: History) -> tuple[str, str]:
    """Return the target of a rollback, and the release for a later one."""
    last = history.last
    if history.is_removing or (history.has_unsettled_data and last.action != "rollback"):
        raise DeployError("`litefs_deploy rollback` cannot run while another command is unfinished.")
    if last.action == "rollback" and not last.is_done:
        target = last.target
        previous = last.previous
    elif history.late or history.others:
        target = history.good
        previous = history.before_good
    else:
        target = history.before_good
        previous = ""
        if not target and _is_any_behind(cluster, history.good):
            # The site cannot go further back, but the machines with another release can still join it.
            target = history.good
    if not target:
        raise DeployError("There is no release to roll back to: the machines keep only the one before the last deploy.")
    if cluster.is_too_old(target):
        raise DeployError(_describe_too_old(target))
    return target, previous


def _describe_too_old(release: str) -> str:
    return (
        f"A rollback to release {release} is not possible, because its litefs_django is too old. Deploy a correction, "
        "or that release's code with this version of litefs_django."
    )


def _is_any_behind(cluster: Cluster, release: str) -> bool:
    return any(each.facts.current not in ("", release) for each in cluster.machines)


def roll_back_failure(
    cluster: Cluster,
    console: Console,
    directory: Path,
    error: NotServing,
    machines: Sequence[Machine],
    new: Sequence[str],
) -> DeployError:
    """Go back after a failed switch, with these machines. Only `new` migrations are unapplied. Return the error."""
    failed = cluster.intent
    assert failed is not None
    if failed.last_good in ("", failed.target):
        return error
    if cluster.is_too_old(failed.last_good):
        return DeployError(f"{error}\n{_describe_too_old(failed.last_good)} {_EDITS_ARE_SKIPPED}")
    console.note(f"Release {failed.target} failed to serve requests. Rolling back to {failed.last_good}.")
    try:
        cluster.each(Machine.read_facts, may_die=True)
        cluster.read_status()
        history = History(cluster, has_failed=True)
        links = (failed.last_good, failed.earlier)
        release = _go_back(cluster, console, directory, history, links, machines, new)
        cluster.mark_as_done()
    except DeployError as second:
        return DeployError(
            f"{error}\nThe site was not rolled back, and may be unable to save anything. Correct the release, and "
            f"deploy again. {_EDITS_ARE_SKIPPED}\n{second}"
        )
    try:  # only now, because the site may have been down
        secrets = OldSecrets.find(cluster, failed.target, failed.last_good).describe()
    except DeployError as second:
        secrets = [f"Warning: any secrets that this deploy has changed have their earlier values again. {second}"]
    return DeployError("\n".join([f"{error} All machines run release {release.id} again.", *secrets]))


def _go_back(
    cluster: Cluster,
    console: Console,
    directory: Path,
    history: History,
    links: tuple[str, str],
    machines: Sequence[Machine],
    new: Sequence[str] | None = None,
) -> Release:
    """`links` are the target, and the release for a later rollback. `new` is None for `litefs_deploy rollback`."""
    target, previous = links
    currents = [machine.facts.current for machine in cluster.data_nodes]
    release = installing.install_stored(cluster, console, target, directory, cluster.deploy.machines)
    if cluster.primary is None:
        start_nodes(cluster, console, release, is_new_cluster=False)
    sources = find_sources(cluster, history, {target, release.id})
    for id in sources:
        installing.install_stored(cluster, console, id, directory)
    with console.step("Comparing the migrations of both releases"):
        primary = cluster.wait_for_primary()
        way, known, may_migrate = compare(primary.task, primary, sources, currents, release.id)
    changes_data = bool(way.names) or history.has_unsettled_data
    intent = history.plan(release.id, previous, action="rollback", changes_data=changes_data)
    intent = _with_copy(intent, history.last, way, primary)
    if way.names:
        _ask(console, way, intent, new)
    if way.kept:
        console.note(way.describe_kept())

    def check_again() -> None:
        if may_migrate and _find_way_back(primary.task, sources, known, release.id).names != way.names:
            raise DeployError(
                "A release has migrated meanwhile. Use `litefs_deploy rollback` to see what has to be unapplied."
            )

    switch = Switch(cluster, console, release, intent)
    switch.begin()
    if way.names:
        call = way.as_call(known, intent.copy)
        with console.step("Unapplying the migrations and switching, while writes wait"):
            change_data(cluster, console, history, primary, call, check_again)
            switch.verify()
    elif may_migrate:
        switch.together("Switching, while writes wait", check_again)
    else:
        switch.one_by_one(needs_health=new is None)
    if intent.copy:
        console.note(f"The databases as they were before are in {intent.place_of_copy}.")
    switch.complete(machines)
    return release


def find_sources(cluster: Cluster, history: History, targets: set[str]) -> list[str]:
    """Return the releases whose migrations a rollback may have to unapply."""
    stored = {id for machine in cluster.machines for id in machine.facts.stored} - targets
    return [id for id in dict.fromkeys([*history.others, history.good]) if id in stored]


def compare(
    task: Callable[..., Any], primary: Machine, sources: Sequence[str], currents: Sequence[str], target: str
) -> tuple[_WayBack, list[str], bool]:
    """Return the way back, the target's migrations, and True if a release that has not served may still migrate."""
    known = task(target, "known_migrations")
    way = _find_way_back(task, sources, known, target)
    starting = set(sources).intersection(currents) - {primary.facts.serving}
    may_migrate = any(set(task(id, "known_migrations")) - set(known) for id in starting)
    return way, known, may_migrate


def _find_way_back(task: Callable[..., Any], sources: Sequence[str], known: Sequence[str], target: str) -> _WayBack:
    """Return the migrations to unapply. Raise DeployError if a rollback is not possible."""
    ways = [from_json(_WayBack, task(id, "plan_way_back", known=known), source=id) for id in sources]
    longest = max(ways, key=lambda way: len(way.names), default=_WayBack())
    obstacles = [each for way in ways for each in way.obstacles]
    for way in ways:
        obstacles += [f"release {longest.source} lacks {name}" for name in way.names if name not in longest.names]
    if longest.endangered:  # only in the release that unapplies: it may have migrations that the others lack
        obstacles.append(
            f"release {longest.source} lacks {', '.join(longest.endangered)}, which an earlier rollback may have left "
            f"applied. Unapplying {', '.join(longest.names)} could damage its data. Deploy a correction, or use "
            "`litefs_deploy restore`"
        )
    if obstacles:
        raise DeployError(f"A rollback to release {target} is not possible: {'; '.join(dict.fromkeys(obstacles))}.")
    kept = {name for way in ways for name in way.kept} - set(longest.names)
    return replace(longest, kept=sorted(kept)) if kept else longest


def _with_copy(intent: Intent, last: Intent, way: _WayBack, primary: Machine) -> Intent:
    """A second attempt must name the copy of the first one, which has the data of the columns that are gone."""
    if not last.is_done:
        intent = replace(intent, copy=last.copy, copied_on=last.copied_on)
    if not way.names:
        return intent
    name = f"{datetime.now(UTC):%Y-%m-%dT%H%M%S}"
    copy = intent.copy or str(layout.STATE / "before_rollback" / name)
    return replace(intent, copy=copy, copied_on=list(dict.fromkeys([*intent.copied_on, primary.name])))


def _ask(console: Console, way: _WayBack, intent: Intent, new: Sequence[str] | None) -> None:
    """Raise DeployError unless the migrations may be unapplied."""
    kept = [] if new is None else way.needing_consent(new)
    if kept:
        raise DeployError(
            f"These migrations stay applied unless you use `litefs_deploy rollback`: {', '.join(kept)}. They run "
            "your own code or SQL, or an earlier deploy has applied them."
        )
    console.note(
        f"Migrations to unapply: {', '.join(way.names)}. Data in the tables and columns that they added will remain "
        f"only in a copy of the databases, in {intent.place_of_copy}."
    )
    for warning in way.warnings:
        console.note(f"Warning: {warning}")
    if new is None:
        console.confirm("Continue")
