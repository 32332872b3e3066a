"""The order of a deploy and of a rollback, on machines that are locked and checked."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from litefs_django.deploy import health, installing, new_cluster
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.dns_setup import DnsSetup
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.finishing import finish
from litefs_django.deploy.holding import wait_for_replication
from litefs_django.deploy.installing import names, page_arguments
from litefs_django.deploy.local_data import LocalData
from litefs_django.deploy.machine import Machine
from litefs_django.deploy.migrating import Migrations, rehearse
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.starting import start_nodes
from litefs_django.deploy.switching import Switch, can_forward_page


class Rollout:
    """`directory` is for temporary files."""

    def __init__(self, cluster: Cluster, console: Console, directory: Path) -> None:
        self._cluster = cluster
        self._console = console
        self._directory = directory
        facts = cluster.newest.facts if cluster.newest else {}
        self._current, self._previous = facts.get("current", ""), facts.get("previous", "")
        last = facts.get("last_served", "")
        self._continues_repair = last not in ("", self._current)  # which has stopped before its switch
        if self._continues_repair:
            self._current, self._previous = last, ""

    def deploy(
        self,
        release: Release,
        archive: Path,
        data: LocalData | None,
        dns: DnsSetup,
        *,
        keeps_serving: bool,
        is_new_site: bool,
        has_alert_urls: bool,
        has_database_cache: bool,
        backup: str,
    ) -> None:
        """`is_new_site` is True if the user has named the domain and the machines. `backup` is its URL, or ""."""
        cluster, is_new = self._cluster, release.id != self._current
        # After an interrupted deploy, some machines still run the release before.
        is_mixed = any(machine.facts["server"].startswith(f"serving {self._previous} ") for machine in cluster.running)
        previous = self._current if is_new else self._previous
        way_back = (self._current, self._previous) if is_new else (self._previous if is_mixed else "", "")
        running = cluster.running
        had_data = any("data" in machine.facts for machine in cluster.machines)
        if is_new_site and not self._current:
            new_cluster.mark_as_new_site(cluster)
        installing.install(cluster, self._console, release, archive)
        is_up = bool(self._current and cluster.primary)
        if has_database_cache and is_up:  # the trial's page may use the cache
            self._primary().manage("createcachetable", release=release.id)
        is_migrated = self._try(release)
        if has_alert_urls:
            self._check_alerts(release)
        dns.install(release)
        self._start(release)
        if not self._current:
            data = self._choose_first_data(release, backup, data, had_data=had_data)
        if data is not None:
            with self._console.step(f"Copying {data}"):
                data.copy_to(cluster, self._primary(), release, self._directory, self._console)
        if has_database_cache and not is_up:
            self._primary().manage("createcachetable", release=release.id)
        switch = Switch(cluster, self._console, release, previous)
        migrations = None
        if self._current and switch.is_needed and not is_migrated:
            migrations = rehearse(cluster, self._console, self._primary(), release, keeps_serving=keeps_serving)
        try:
            self._configure(release)
            self._switch(switch, migrations)
            switch.complete(cluster.machines)
        except NotServing as error:
            raise self._recover(error, release, *way_back, running) from error
        if not self._current:
            self._check_stored_domains(release)
        dns.hand_over()
        finish(self._cluster, self._console, release, dns)

    def _start(self, release: Release) -> None:
        """Without a primary, the trial could not compare the release with the tables."""
        is_repair = self._continues_repair or self._cluster.primary is None
        self._ensure_primary(release)
        if is_repair and self._current not in ("", release.id):
            self._check_not_older(release, self._current, may_be_broken=True)

    def _switch(self, switch: Switch, migrations: Migrations | None) -> None:
        if not self._current:
            switch.together("Migrating, and starting the servers")
        elif migrations is not None and migrations.needs_hold:
            self._cluster.wait_until_healthy(self._cluster.running)
            switch.together("Migrating and switching, while writes wait", aliases=migrations.aliases)
        elif switch.is_needed:
            switch.one_by_one(primary_first=migrations is not None)
        else:
            switch.verify()

    def _check_alerts(self, release: Release) -> None:
        machine = self._cluster.machines[0]
        if machine.facts["fingerprint"] != release.fingerprint:  # otherwise, the URLs have not changed
            for warning in machine.task(release.id, "check_alerts"):
                self._console.note(f"Warning: {warning}")

    def _check_stored_domains(self, release: Release) -> None:
        try:
            warnings = self._primary().task(release.id, "check_stored_domains")
        except DeployError as error:
            warnings = [f"The domain in the database was not checked: {error}"]
        for warning in warnings:
            self._console.note(f"Warning: {warning}")

    def _choose_first_data(
        self, release: Release, backup: str, data: LocalData | None, *, had_data: bool
    ) -> LocalData | None:
        """Say which data the site starts with, and return what to copy. Raise DeployError if a backup is missing."""
        cluster, note = self._cluster, self._console.note
        if not ((backup or had_data) and self._primary().task(release.id, "databases_with_tables")):
            if backup:
                new_cluster.refuse_unless_new_site(cluster, backup)
            if data is None:
                reason = f"{backup} contains no backup" if backup else "there is no backup to restore"
                note(f"The site starts with an empty database: the machines are new, and {reason}.")
        elif not backup or (had_data and new_cluster.is_new_site(cluster)):  # an earlier deploy may have copied it
            note("The site starts with the data that the machines already have.")
        else:
            note(f"The site starts with the data of the backup in {backup}.")
            if data is not None and data.uploads is not None:
                note(f"Skipped {data.uploads}: the backup has the site's uploads.")
                return replace(data, uploads=None)
        return data

    def _try(self, release: Release) -> bool:
        """Start the release for a trial where it does not serve yet. Return True if it needs no migration."""
        cluster = self._cluster
        machines = [each for each in cluster.machines if not each.facts["server"].startswith(f"serving {release.id}")]
        machines = [each for each in machines if not (each.is_witness and each.facts["current"] == release.id)]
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
        if cluster.primary in found and found[cluster.primary]["has_later_migrations"]:
            self._check_not_older(release, cluster.primary.facts["current"])
        return cluster.primary is not None and (cluster.primary not in found or found[cluster.primary]["is_migrated"])

    def _check_not_older(self, release: Release, deployed: str, *, may_be_broken: bool = False) -> None:
        """Stop a checkout that is older than the `deployed` release, and may not work with the tables."""
        primary = self._primary()
        known = primary.task(release.id, "known_migrations")
        try:
            later = primary.task(deployed, "plan_way_back", known=known)["names"]
        except DeployError as error:
            if isinstance(error, Unreachable) or not may_be_broken:
                raise
            return
        apps = {name.partition(".")[0] for name in known}
        if lacking := [name for name in later if name.partition(".")[0] in apps]:
            problem = (
                f"The database has migrations that this release lacks: {', '.join(lacking)}. Its queries may fail. "
                "Merge the deployed version first, or use --rollback."
            )
            if not self._console.is_interactive:
                raise DeployError(problem)
            self._console.confirm(f"{problem}\nDeploy nevertheless")

    def _configure(self, release: Release) -> None:
        self._cluster.each(lambda machine: machine.change("configure", release.id))

    def _ensure_primary(self, release: Release) -> None:
        if self._cluster.primary is None or not self._current:
            start_nodes(self._cluster, self._console, release, is_new_cluster=not self._current)

    def _primary(self) -> Machine:
        if self._cluster.primary is None:
            self._cluster.wait_until_healthy([])
        assert self._cluster.primary is not None
        return self._cluster.primary

    def _recover(
        self, error: NotServing, failed: Release, target: str, previous: str, machines: Sequence[Machine]
    ) -> DeployError:
        """Go back after a failed switch. Return the error to show."""
        if not target:
            return error
        self._console.note(f"Release {failed.id} failed to serve requests. Rolling back to {target}.")
        try:
            self._cluster.each(Machine.read_facts, may_die=True)
            self._cluster.read_status()
            self._go_back(failed.id, target, previous, machines, asks=False)
        except DeployError as second:
            return DeployError(
                f"{error}\nThe rollback has failed, too. Correct the release, and deploy again.\n{second}"
            )
        return DeployError(f"{error} All machines run release {target} again.")

    def roll_back(self) -> None:
        source, target = self._current, self._previous
        if not target:  # an interrupted rollback has switched only some machines
            others = (each.facts["current"] for each in self._cluster.running if each.facts["current"] != self._current)
            source, target = next(others, ""), self._current
        if not source:
            raise DeployError(
                "There is no release to roll back to: the machines keep only the one before the last deploy."
            )
        finish(self._cluster, self._console, self._go_back(source, target, "", self._cluster.machines, asks=True))

    def roll_back_with(self, title: str, replace_data: Callable[[], None]) -> None:
        """Return to the previous release, with data that it knows."""
        release = self._install_stored(self._previous)
        self._configure(release)
        switch = Switch(self._cluster, self._console, release, "")
        switch.together(title, replace_data)
        switch.complete(self._cluster.running)
        self._cluster.each(lambda machine: machine.change("configure_public", release.id), self._cluster.data_nodes)

    def _go_back(self, source: str, target: str, previous: str, machines: Sequence[Machine], *, asks: bool) -> Release:
        cluster, console = self._cluster, self._console
        release = self._install_stored(target)
        self._ensure_primary(release)
        self._install_stored(source)
        with console.step("Comparing the migrations of both releases"):
            primary = self._primary()
            known = primary.task(target, "known_migrations")
            plan = primary.task(source, "plan_way_back", known=known)
        if plan["obstacles"]:
            raise DeployError(f"A rollback to release {target} is not possible: {'; '.join(plan['obstacles'])}.")

        def unapply() -> None:
            directory = primary.task(source, "unapply", known=known)
            console.note(f"The databases as they were before are in {directory} on {primary.name}.")
            wait_for_replication(cluster, console)

        if plan["names"]:
            console.note(
                f"Migrations to unapply: {', '.join(plan['names'])}. Data in the tables and columns that they added "
                "will remain only in a copy of the database."
            )
            if asks:
                console.confirm("Continue")
        self._configure(release)
        switch = Switch(cluster, console, release, previous)
        if plan["names"]:
            switch.together("Unapplying the migrations and switching, while writes wait", unapply)
        else:
            switch.one_by_one(needs_health=asks)
        switch.complete(machines)
        return release

    def _install_stored(self, id: str) -> Release:
        """Install a release that a machine has on the others."""
        cluster, archive = self._cluster, self._directory / f"{id}.tar.gz"
        source = next((machine for machine in cluster.machines if id in machine.facts["stored"].split()), None)
        if source is None:
            raise DeployError(f"No machine that answers has release {id}.")
        archive.write_bytes(source.call("release_file", id, "archive.tar.gz"))
        release = Release.read(archive)
        if release.nodes != sorted(cluster.deploy.machines):
            raise DeployError(f"A rollback is not possible: release {id} has other nodes ({', '.join(release.nodes)}).")
        installing.install(cluster, self._console, release, archive)
        return release
