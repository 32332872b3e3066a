"""Returns the machines to the last release that has served."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine, names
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
from litefs_django.deploy.rollout.way_back import EDITS_ARE_SKIPPED, WayBack, compare, find_sources, find_way_back


class Links(NamedTuple):
    target: str
    previous: str  # the release for a later rollback, or ""


class FailedDeploy(NamedTuple):
    running: Sequence[Machine]  # the machines whose nodes ran before it
    migrations: Sequence[str]  # those that it has brought


def roll_back(cluster: Cluster, console: Console, directory: Path, *, replaces_secrets: bool) -> None:
    """Finish an interrupted rollback, undo a deploy that has not served, or return to the release before."""
    if cluster.newest is not None:
        installing.claim_machines(cluster, installing.cluster_secrets(cluster))
    history = History(cluster)
    last = history.last
    links = choose_links(cluster, history)
    target = links.target
    if history.late:
        console.note(f"The last rollback or restore has not reached {names(history.late)}. The site keeps its release.")
    if last.action == "rollback" and last.is_done and target != history.good:
        console.confirm(f"The last rollback, to release {history.good}, is complete. Go further back, to {target}")
    has_consent = replaces_secrets or history.is_rolling_back  # the first run has asked before it stored its intent
    OldSecrets.find(cluster, history.deployed, target).confirm(console, has_consent=has_consent)
    is_stored = any(history.deployed in machine.facts.stored for machine in cluster.machines)
    if is_stored and not history.is_rolling_back:
        present = installing.read_stored(cluster, history.deployed)
        check_sharing(cluster, console, present, installing.read_stored(cluster, target), "Roll back nevertheless")
    release = _Rollback(cluster, console, directory, history).run(links)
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
        return DeployError(f"{error}\n{_describe_too_old(failed.last_good)} {EDITS_ARE_SKIPPED}")
    console.note(f"Release {failed.target} failed to serve requests. Rolling back to {failed.last_good}.")
    try:
        cluster.each(Machine.read_facts, may_die=True)
        cluster.read_status()
        history = History(cluster, has_failed=True)
        release = _Rollback(cluster, console, directory, history, deploy).run(Links(failed.last_good, failed.earlier))
        cluster.mark_as_done()
    except DeployError as second:
        return DeployError(
            f"{error}\nThe site was not rolled back, and may be unable to save anything. Correct the release, and "
            f"deploy again. {EDITS_ARE_SKIPPED}\n{second}"
        )
    try:  # only now, because the site may have been down
        secrets = OldSecrets.find(cluster, failed.target, failed.last_good).describe()
    except DeployError as second:
        secrets = [f"Warning: any secrets that this deploy has changed have their earlier values again. {second}"]
    return DeployError("\n".join([f"{error} All machines run release {release.id} again.", *secrets]))


@dataclass(frozen=True)
class _Rollback:
    """The steps of a rollback. After a `failed` deploy, it asks nothing, and unapplies only that one's migrations."""

    cluster: Cluster
    console: Console
    directory: Path
    history: History
    failed: FailedDeploy | None = None

    def run(self, links: Links) -> Release:
        """Install the target, unapply the later migrations, and switch. Return the release that runs then."""
        cluster = self.cluster
        console = self.console
        machines = self.failed.running if self.failed else cluster.machines
        # Read these first: `start_nodes` may make the target a machine's current release.
        currents = [machine.facts.current for machine in cluster.data_nodes]
        release = installing.install_stored(cluster, console, links.target, self.directory, cluster.deploy.machines)
        if cluster.primary is None:
            start_nodes(cluster, console, release, is_new_cluster=False)
        sources = find_sources(cluster, self.history, {links.target, release.id})
        for id in sources:
            installing.install_stored(cluster, console, id, self.directory)

        with console.step("Comparing the migrations of both releases"):
            primary = cluster.wait_for_primary()
            way, known, may_migrate = compare(primary.task, primary, sources, currents, release.id)
        intent = self._plan(Links(release.id, links.previous), way, primary)
        if way.names:
            self._confirm(way, intent)
        if way.kept:
            console.note(way.describe_kept())

        def check_again() -> None:
            if may_migrate and find_way_back(primary.task, sources, known, release.id).names != way.names:
                raise DeployError(
                    "A release has migrated meanwhile. Use `litefs_deploy rollback` to see what has to be unapplied."
                )

        switch = Switch(cluster, console, release, intent)
        switch.begin()
        if way.names:
            call = way.as_call(known, intent.copy)
            with console.step("Unapplying the migrations and switching, while writes wait"):
                change_data(cluster, console, self.history, primary, call, check_again)
                switch.verify()
        elif may_migrate:
            switch.together("Switching, while writes wait", check_again)
        else:
            switch.one_by_one(needs_health=self.failed is None)
        if intent.copy:
            console.note(f"The databases as they were before are in {intent.place_of_copy}.")
        switch.complete(machines)
        return release

    def _plan(self, links: Links, way: WayBack, primary: Machine) -> Intent:
        """Return the intent, with the place for the copy of the databases."""
        changes_data = bool(way.names) or self.history.has_unsettled_data
        intent = self.history.plan(links.target, links.previous, action="rollback", changes_data=changes_data)
        last = self.history.last
        if not last.is_done:
            # Only the copy of the first attempt has the data of the columns that are gone.
            intent = replace(intent, copy=last.copy, copied_on=last.copied_on)
        if not way.names:
            return intent
        copy = intent.copy or f"{layout.STATE}/before_rollback/{datetime.now(UTC):%Y-%m-%dT%H%M%S}"
        return replace(intent, copy=copy, copied_on=list(dict.fromkeys([*intent.copied_on, primary.name])))

    def _confirm(self, way: WayBack, intent: Intent) -> None:
        """Raise DeployError unless the migrations may be unapplied."""
        kept = way.needing_consent(self.failed.migrations) if self.failed else []
        if kept:
            raise DeployError(
                f"These migrations stay applied unless you use `litefs_deploy rollback`: {', '.join(kept)}. They run "
                "your own code or SQL, or an earlier deploy has applied them."
            )
        self.console.note(
            f"Migrations to unapply: {', '.join(way.names)}. Data in the tables and columns that they added will "
            f"remain only in a copy of the databases, in {intent.place_of_copy}."
        )
        for warning in way.warnings:
            self.console.note(f"Warning: {warning}")
        if self.failed is None:
            self.console.confirm("Continue")
