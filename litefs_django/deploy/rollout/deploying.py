"""The order of a deploy, on machines that are locked and checked."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from litefs_django.deploy import layout
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing, new_cluster, rebuilding, upgrading
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.installing import names, page_arguments
from litefs_django.deploy.rollout.migrating import Migrations, rehearse
from litefs_django.deploy.rollout.moving_uploads import AFTER_FAILURE, UploadMove
from litefs_django.deploy.rollout.rollback import roll_back_failure
from litefs_django.deploy.rollout.starting import start_nodes
from litefs_django.deploy.rollout.switching import Switch, can_forward_page


class Rollout:
    """Installs a release, tries it, and switches to it. `directory` is for temporary files."""

    def __init__(self, cluster: Cluster, console: Console, directory: Path) -> None:
        self._cluster = cluster
        self._console = console
        self._directory = directory
        self._history = History(cluster)
        self._current = self._history.deployed
        self._move: UploadMove | None = None  # while the deployed release still has its uploads in the database
        self._migrated: list[Machine] = []  # those that had all migrations in the trial, if the primary had them, too

    def deploy(
        self,
        release: Release,
        archive: Path,
        data: LocalData | None,
        dns: DnsSetup,
        *,
        keeps_serving: bool,
        replaces_secrets: bool,
        is_new_site: bool,
        has_alert_urls: bool,
        has_database_cache: bool,
        backup: str,
    ) -> None:
        """`is_new_site` is True if the user has named the domain and the machines. `backup` is its URL, or ""."""
        cluster = self._cluster
        had_data = any(machine.facts.has_data for machine in cluster.machines)
        self._check_data_is_settled()
        if is_new_site and not self._current:
            new_cluster.mark_as_new_site(cluster)
        installing.install(cluster, self._console, release, archive)
        stops_all = upgrading.must_stop_all(cluster)
        upgrading.stop_left_behind(cluster, self._console)
        running = cluster.running
        is_up = bool(self._current and cluster.primary) and not stops_all
        if has_database_cache and is_up:  # the trial's page may use the cache
            cluster.wait_for_primary().manage("createcachetable", release=release.id)
        self._move = self._plan_move(release, has_backup=bool(backup))
        if self._move and is_up:
            self._move.begin()
        needs_no_rehearsal = self._rehearse_upgrade(release) if stops_all else self._try(release)
        if has_alert_urls:
            self._check_alerts(release)
        dns.install(release)
        self._start(release, backup, is_upgrade=stops_all)
        if not self._current:
            data = self._choose_first_data(release, backup, data, had_data=had_data, replaces_secrets=replaces_secrets)
        if data is not None:
            with self._console.step(f"Copying {data}"):
                data.copy_to(cluster, cluster.wait_for_primary(), release, self._directory, self._console)
        if has_database_cache and not is_up:
            cluster.wait_for_primary().manage("createcachetable", release=release.id)
        self._rehearse_and_switch(release, running, rehearses=not needs_no_rehearsal, keeps_serving=keeps_serving)
        if release.shares_uploads:  # also after an interrupted move or restore
            UploadMove(cluster, self._console, release).finish()
        self._check_first_data(release, data)
        dns.hand_over()
        if backup:
            rebuilding.record_key(cluster, self._console, release)
        finish(cluster, self._console, release, dns)

    def _check_first_data(self, release: Release, data: LocalData | None) -> None:
        if not self._current:
            self._check_data(release, "check_stored_domains", "The domain in the database was not checked")
        if data is not None and data.uploads is not None:
            self._check_data(release, "check_stored_links", "The links to uploads were not checked")

    def _plan_move(self, release: Release, *, has_backup: bool) -> UploadMove | None:
        """Return None unless the site may still use uploads in its database. On new machines, a backup brings them."""
        if not release.shares_uploads:
            return None
        is_needed = has_backup
        if self._current:
            deployed = installing.find_stored(self._cluster, self._current).read_release(self._current)
            is_needed = not deployed.shares_uploads
        return UploadMove(self._cluster, self._console, release) if is_needed else None

    def _rehearse_and_switch(
        self, release: Release, running: list[Machine], *, rehearses: bool, keeps_serving: bool
    ) -> None:
        cluster = self._cluster
        switch = Switch(cluster, self._console, release, self._history.plan(release.id))
        migrations = None
        move_seconds = self._move.seconds if self._move else None
        if self._current and switch.is_needed and (rehearses or move_seconds is not None):
            primary = cluster.wait_for_primary()
            migrations = rehearse(
                cluster, self._console, primary, release, keeps_serving=keeps_serving, move_seconds=move_seconds
            )
        try:
            switch.begin()
            self._switch(switch, migrations)
            switch.complete(cluster.machines)
        except NotServing as error:
            new = migrations.names if migrations else []
            failure = roll_back_failure(cluster, self._console, self._directory, error, running, new)
            if self._move and self._current:
                failure = DeployError(f"{failure}\n{AFTER_FAILURE}")
            raise failure from error

    def _check_data_is_settled(self) -> None:
        last = self._history.last
        if self._history.has_unsettled_data:
            problem = "An interrupted restore may have replaced only some of the databases."
            if last.copy:
                problem = (
                    "An interrupted rollback may have unapplied migrations. A deploy applies them again, but does not "
                    f"restore the data of their tables and columns. That data is in {last.place_of_copy}."
                )
            self._console.insist(problem, "Deploy nevertheless")

    def _rehearse_upgrade(self, release: Release) -> bool:
        """Return False if the rehearsal has to wait until the new nodes run."""
        primary = self._cluster.primary
        if primary is None or not self._current:
            return False
        upgrading.rehearse(self._cluster, self._console, primary, release)
        self._check_not_older(release, primary.facts.current, may_be_broken=True)
        return True

    def _stop_all_and_try(self, release: Release) -> None:
        """The trial loads this version with the machines' settings, so it has to wait for the end of the old nodes."""
        cluster = self._cluster
        console = self._console
        console.note(f"Warning: {upgrading.describe_stop(cluster)}")
        console.confirm("Stop all nodes")
        cluster.read_status()
        running = cluster.running
        could_serve = cluster.primary is not None and not is_any_pinned(cluster)
        if cluster.primary is not None:
            cluster.wait_until_healthy(running)
        cluster.store_intent(self._history.plan(release.id, generation=cluster.next_generation()))
        upgrading.stop_all(cluster, console)
        try:
            self._try(release)
        except DeployError as error:
            if not could_serve:
                raise
            upgrading.resume(cluster, console, running)
            cluster.store_intent(self._history.last)
            raise DeployError(f"{error} The nodes run release {self._current} again.") from error

    def _start(self, release: Release, backup: str, *, is_upgrade: bool = False) -> None:
        """Start the nodes if there is no primary. The trial could then not compare the release with the tables."""
        cluster = self._cluster
        if is_upgrade:
            self._stop_all_and_try(release)
        is_repair = cluster.primary is None or is_any_pinned(cluster)
        had_data = any(machine.facts.has_data for machine in cluster.data_nodes)
        if cluster.primary is None or not self._current:
            cluster.store_intent(self._history.plan(release.id, generation=cluster.next_generation()))
            start_nodes(cluster, self._console, release, is_new_cluster=not self._current, is_upgrade=is_upgrade)
        if backup and self._current:
            if not any(machine.facts.generation for machine in cluster.data_nodes):  # only a witness has survived
                rebuilding.check_restored(cluster, self._console, release, replaces_secrets=False)
            elif not had_data:
                rebuilding.note_moments(cluster, self._console)
        if is_repair and self._current not in ("", release.id) and not cluster.is_too_old(self._current):
            self._check_not_older(release, self._current, may_be_broken=True)

    def _switch(self, switch: Switch, migrations: Migrations | None) -> None:
        if not self._current:
            switch.together("Migrating, and starting the servers", self._move.catch_up if self._move else lambda: None)
        elif self._move is not None:
            self._cluster.wait_until_healthy(self._cluster.running)
            aliases = migrations.aliases if migrations else []
            switch.together("Switching to the shared directory, while writes wait", self._move.catch_up, aliases)
        elif migrations is not None and migrations.needs_hold:
            self._cluster.wait_until_healthy(self._cluster.running)
            switch.together("Migrating and switching, while writes wait", aliases=migrations.aliases)
        elif switch.is_needed:
            switch.one_by_one(primary_first=migrations is not None, migrated=self._migrated)
        else:
            switch.verify()

    def _check_alerts(self, release: Release) -> None:
        machine = self._cluster.machines[0]
        if machine.facts.fingerprint != release.fingerprint:  # otherwise, the URLs have not changed
            for warning in machine.task(release.id, "check_alerts"):
                self._console.note(f"Warning: {warning}")

    def _check_data(self, release: Release, task: str, failure: str) -> None:
        try:
            warnings = self._cluster.wait_for_primary().task(release.id, task)
        except DeployError as error:
            warnings = [f"{failure}: {error}"]
        for warning in warnings:
            self._console.note(f"Warning: {warning}")

    def _choose_first_data(
        self, release: Release, backup: str, data: LocalData | None, *, had_data: bool, replaces_secrets: bool
    ) -> LocalData | None:
        """Say which data the site starts with, and return what to copy. Raise DeployError if a backup is missing."""
        cluster = self._cluster
        note = self._console.note
        filled_databases = []
        if backup or had_data:
            filled_databases = cluster.wait_for_primary().task(release.id, "databases_with_tables")
        if not filled_databases:
            if backup:
                new_cluster.refuse_unless_new_site(cluster, backup)
            if data is None:
                reason = f"{backup} contains no backup" if backup else "there is no backup to restore"
                note(f"The site starts with an empty database: the machines are new, and {reason}.")
        elif not backup or (had_data and new_cluster.is_new_site(cluster) and not rebuilding.restored_moments(cluster)):
            # An earlier deploy has copied it.
            note("The site starts with the data that the machines already have.")
        else:
            note(f"The site starts with the data of the backup in {backup}.")
            rebuilding.check_restored(cluster, self._console, release, replaces_secrets=replaces_secrets)
            if data is not None and data.uploads is not None:
                note(f"Skipped {data.uploads}: the backup has the site's uploads.")
                return replace(data, uploads=None)
        return data

    def _try(self, release: Release) -> bool:
        """Start the release for a trial where it does not serve yet. Return True if it needs no migration."""
        cluster = self._cluster
        machines = [each for each in cluster.machines if _needs_trial(each, release)]
        if not machines:
            return True
        can_forward = can_forward_page(cluster, release)

        def try_on(machine: Machine) -> Any:
            path = release.check_path if can_forward or machine is cluster.primary else ""
            return machine.task(release.id, "trial", **page_arguments(release) | {"path": path})

        with self._console.step(f"Trying the release on {names(machines)}"):
            try:
                found = cluster.each(try_on, machines)
            except DeployError as error:
                raise DeployError(f"{error}\n\nThe trial has failed. No machine was switched.") from error
            if cluster.primary in found:  # a replica may have got its page from the primary's release
                health.refuse_new_flaws(cluster, release, found[cluster.primary]["flaws"])
        if len(cluster.deploy.data_nodes) > 1:
            for unshared in health.read_unshared(each.get("unshared", ()) for each in found.values()):
                self._console.warn_once(unshared.describe(layout.SETTINGS_FILE))
        if cluster.primary in found and found[cluster.primary]["has_later_migrations"]:
            self._check_not_older(release, cluster.primary.facts.current)
        migrated = [machine for machine, result in found.items() if result["is_migrated"]]
        if cluster.primary in migrated:
            self._migrated = migrated
            return True
        return cluster.primary is not None and cluster.primary not in found

    def _check_not_older(self, release: Release, deployed: str, *, may_be_broken: bool = False) -> None:
        """Stop a checkout that is older than the `deployed` release, and may not work with the tables."""
        primary = self._cluster.wait_for_primary()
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
            self._console.insist(problem, "Deploy nevertheless")


def _needs_trial(machine: Machine, release: Release) -> bool:
    return machine.facts.serving != release.id and not (machine.is_witness and machine.facts.current == release.id)
