"""The order of a deploy, on machines that are locked and checked."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from litefs_django.deploy.common.site import Site
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing, rebuilding, upgrading, written_files
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.final_check import finish
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.keeping_copy import MigrationCopy
from litefs_django.deploy.rollout.moving_uploads import AFTER_FAILURE, check_uploads, move_uploads, without_page
from litefs_django.deploy.rollout.rollback import FailedDeploy, roll_back_failure
from litefs_django.deploy.rollout.starting import start_nodes
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.deploy.rollout.trying import (
    Migrations,
    Trial,
    check_not_older,
    rehearse,
    rehearse_first,
    try_release,
)


@dataclass(frozen=True, kw_only=True)
class Choices:
    """The owner's options for a deploy, named as on the command line."""

    copy_data: bool | None = None  # None asks the owner
    keep_serving: bool = False
    replace_secrets: bool = False
    update_requirements: bool = False


@dataclass(kw_only=True)
class Rollout:
    """Installs a release, tries it, and switches to it."""

    cluster: Cluster
    console: Console
    choices: Choices
    release: Release
    archive: Path  # in a directory for temporary files
    site: Site
    dns: DnsSetup
    data: LocalData | None  # to copy into a new cluster
    backup: str | None  # its URL, for messages
    is_new_site: bool  # True if the owner has named the domain and the machines

    def __post_init__(self) -> None:
        self._history = History(self.cluster)
        self._current = self._history.deployed  # the id of the deployed release; "" in a first deploy
        self._is_upgrade = self.cluster.is_too_old(self._current)
        self._had_data = any(machine.facts.has_data for machine in self.cluster.machines)  # before this deploy
        self._starts_empty = False  # True if a first deploy has found no table on the machines

    def deploy(self) -> None:
        """Run the steps in order. Each one does nothing if this deploy does not need it."""
        cluster = self.cluster
        console = self.console
        release = self.release
        self._check_data_is_settled()
        if self.is_new_site and not self._current:
            rebuilding.mark_as_new_site(cluster)
        installing.install(cluster, console, release, self.archive)
        written_files.check_hidden(cluster, console, release, self.site.project)

        must_stop_all = upgrading.must_stop_all(cluster)
        upgrading.stop_left_behind(cluster, console, release)
        running = cluster.running  # before this deploy starts any node
        can_use_databases = bool(self._current and cluster.primary) and not must_stop_all
        if can_use_databases:
            self._create_cache_table()  # the trial's page may use it
        moves_uploads = can_use_databases and self._must_move_uploads()
        if must_stop_all:
            trial = self._try_on_copies()
        else:
            trial = try_release(cluster, console, without_page(release) if moves_uploads else release)
        self._check_alerts()
        self.dns.install(release)

        if must_stop_all:
            trial = Trial(trial.needs_rehearsal, self._stop_old_nodes_and_try())
        self._start_nodes(is_upgrade=must_stop_all)
        data = self.data if self._current else self._choose_first_data()
        with self._emptying_after_refusal():
            if data is not None:
                with console.step(f"Copying {data}"):
                    data.copy_to(cluster, cluster.wait_for_primary(), release, self.archive.parent, console)
            if not can_use_databases:
                self._create_cache_table()
                moves_uploads = self._must_move_uploads()
            if not self._current:
                rehearse_first(cluster, console, without_page(release) if moves_uploads else release)
        self._rehearse_and_switch(running, trial, moves_uploads=moves_uploads)

        self._check_first_data(data)
        self.dns.hand_over()
        if self.backup:
            rebuilding.record_key(cluster, console, release)
        finish(cluster, console, release, self.dns)

    def _check_data_is_settled(self) -> None:
        """Ask before deploying over a rollback or a restore that has stopped within its change of the data."""
        last = self._history.last
        if self._history.has_unsettled_data:
            problem = "An interrupted restore may have replaced only some of the databases."
            if last.copy:
                problem = (
                    "An interrupted rollback may have unapplied migrations. A deploy applies them again, but does not "
                    f"restore the data of their tables and columns. That data is in {last.place_of_copy}."
                )
            self.console.insist(problem, "Deploy nevertheless")

    def _create_cache_table(self) -> None:
        if self.site.has_database_cache:
            self.cluster.wait_for_primary().manage("createcachetable", release=self.release.id)

    def _must_move_uploads(self) -> bool:
        """Return True if the databases have uploads that the release expects in the shared directory."""
        if not self.release.shares_uploads:
            return False
        if not self._current:
            may_have_uploads = bool(self.backup) or self._had_data
        elif self._is_upgrade or self._history.has_unsettled_data:
            may_have_uploads = True
        else:
            may_have_uploads = not installing.read_stored(self.cluster, self._current).shares_uploads
        return may_have_uploads and check_uploads(self.cluster, self.release)

    def _try_on_copies(self) -> Trial:
        """Try the release while nodes serve that are too old: it cannot use their mount."""
        cluster = self.cluster
        primary = cluster.primary
        if primary is None or not self._current:
            return Trial(needs_rehearsal=True, migrated=[])
        upgrading.rehearse(cluster, self.console, primary, self.release, has_backup=bool(self.backup))
        check_not_older(cluster, self.console, self.release, primary.facts.current, may_be_broken=True)
        return Trial(needs_rehearsal=False, migrated=[])

    def _check_alerts(self) -> None:
        machine = self.cluster.machines[0]
        # With the same fingerprint, the URLs have not changed.
        if "alerts" in self.site.extras and machine.facts.fingerprint != self.release.fingerprint:
            for warning in machine.task(self.release.id, "check_alerts"):
                self.console.note(f"Warning: {warning}")

    def _stop_old_nodes_and_try(self) -> list[Machine]:
        """Stop all nodes, and run the trial, which had to wait for that. Return its `migrated` machines."""
        cluster = self.cluster
        console = self.console
        console.note(f"Warning: {upgrading.describe_stop(cluster)}")
        console.confirm("Stop all nodes")
        cluster.read_status()
        running = cluster.running
        could_serve = cluster.primary is not None and not is_any_pinned(cluster)
        if cluster.primary is not None:
            cluster.wait_until_healthy(running)
        self._store_intent()
        upgrading.stop_all(cluster, console, self.release)
        try:
            return try_release(cluster, console, self.release).migrated
        except DeployError as error:
            if not could_serve:
                raise
            upgrading.resume(cluster, console, running)
            cluster.store_intent(self._history.last)
            raise DeployError(f"{error} The nodes run release {self._current} again.") from error

    def _store_intent(self) -> None:
        self.cluster.store_intent(self._history.plan(self.release.id, generation=self.cluster.next_generation()))

    def _start_nodes(self, *, is_upgrade: bool) -> None:
        """Start the nodes if there is no primary, and check the data that they have or restore."""
        cluster = self.cluster
        console = self.console
        release = self.release
        # The start changes both answers.
        is_repair = cluster.primary is None or is_any_pinned(cluster)
        had_databases = any(machine.facts.has_data for machine in cluster.data_nodes)
        if cluster.primary is None or not self._current:
            self._store_intent()
            start_nodes(cluster, console, release, is_new_cluster=not self._current, is_upgrade=is_upgrade)
        if self.backup and self._current:
            if not any(machine.facts.generation for machine in cluster.data_nodes):  # only a witness has survived
                rebuilding.check_restored(cluster, console, release, replaces_secrets=False)
            elif not had_databases:
                rebuilding.note_moments(cluster, console)
        # Without a serving primary, the trial could not compare the release with the tables.
        if is_repair and self._current not in ("", release.id) and not cluster.is_too_old(self._current):
            check_not_older(cluster, console, release, self._current, may_be_broken=True)

    def _choose_first_data(self) -> LocalData | None:
        """Say which data the site starts with, and return the part to copy from this computer.

        Raise DeployError if its backup is missing, or does not fit.
        """
        cluster = self.cluster
        console = self.console
        backup = self.backup
        data = self.data
        filled_databases = []
        if backup or self._had_data:
            filled_databases = cluster.wait_for_primary().task(self.release.id, "databases_with_tables")
        if not filled_databases:
            self._starts_empty = True
            if backup:
                rebuilding.refuse_unless_new_site(cluster, backup)
            if data is None:
                reason = f"{backup} contains no backup" if backup else "there is no backup to restore"
                console.note(f"The site starts with an empty database: the machines are new, and {reason}.")
        elif not backup or (self._had_data and rebuilding.has_copied_data(cluster)):
            console.note("The site starts with the data that the machines already have.")
        else:
            console.note(f"The site starts with the data of the backup in {backup}.")
            rebuilding.check_restored(cluster, console, self.release, replaces_secrets=self.choices.replace_secrets)
            if data is not None and data.uploads is not None:
                console.note(f"Skipped {data.uploads}: the backup has the site's uploads.")
                return replace(data, uploads=None)
        return data

    @contextmanager
    def _emptying_after_refusal(self) -> Iterator[None]:
        """Drop the tables that a refused first deploy has brought. The next one would keep them, and copy nothing."""
        try:
            yield
        except DeployError as error:
            if self._starts_empty and not isinstance(error, Unreachable):
                with suppress(DeployError):  # the next deploy then says that it keeps the data
                    self.cluster.wait_for_primary().task(self.release.id, "drop_tables")
            raise

    def _rehearse_and_switch(self, running: list[Machine], trial: Trial, *, moves_uploads: bool) -> None:
        """Try the migrations on a copy, and switch. Roll back if the release does not serve."""
        cluster = self.cluster
        switch = Switch(cluster, self.console, self.release, self._history.plan(self.release.id))
        migrations = None
        if self._current and switch.is_needed and trial.needs_rehearsal:
            tried = without_page(self.release) if moves_uploads else self.release
            migrations = rehearse(cluster, self.console, tried, keeps_serving=self.choices.keep_serving)
        copy = MigrationCopy(cluster, self.console, self.release)
        if migrations is not None:
            copy.make(is_optional=bool(self.backup) or migrations.are_additions)

        def mark_and_move() -> None:
            copy.mark()
            move_uploads(cluster, self.console, self.release)

        try:
            switch.begin()
            if moves_uploads:
                switch.together("Moving the uploads and switching, while requests wait", mark_and_move)
            else:
                self._switch(switch, migrations, trial, copy)
            switch.complete(cluster.machines)
        except NotServing as error:
            failed = FailedDeploy(running, migrations.names if migrations else [])
            failure = roll_back_failure(cluster, self.console, self.archive.parent, error, failed)
            if moves_uploads and self._current and not self._is_upgrade:
                failure = DeployError(f"{failure}\n{AFTER_FAILURE}")
            copy.complete()
            raise failure from error
        copy.complete()

    def _switch(self, switch: Switch, migrations: Migrations | None, trial: Trial, copy: MigrationCopy) -> None:
        """Switch all machines at once if the old release must not write meanwhile, and otherwise one by one."""
        if not self._current:
            switch.together("Migrating, and starting the servers")
        elif migrations is not None and migrations.needs_hold:
            self.cluster.wait_until_healthy(self.cluster.running)
            switch.together("Migrating and switching, while requests wait", copy.mark, aliases=migrations.aliases)
        elif switch.is_needed:
            copy.mark()
            switch.one_by_one(primary_first=migrations is not None, migrated=trial.migrated)
        else:
            switch.verify()

    def _check_first_data(self, data: LocalData | None) -> None:
        """Warn about domains and links in the data that do not fit the new site."""
        if not self._current:
            self._print_warnings("check_stored_domains", "The domain in the database was not checked")
        if data is not None and data.uploads is not None:
            self._print_warnings("check_stored_links", "The links to uploads were not checked")

    def _print_warnings(self, task: str, failure: str) -> None:
        try:
            warnings = self.cluster.wait_for_primary().task(self.release.id, task)
        except DeployError as error:
            warnings = [f"{failure}: {error}"]
        for warning in warnings:
            self.console.note(f"Warning: {warning}")
