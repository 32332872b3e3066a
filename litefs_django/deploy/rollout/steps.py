"""The values of one deploy, and the steps from which deploying.py makes its procedures."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from litefs_django.deploy.common.intent import Origin
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, NotServing, Unreachable
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.environment import Environment
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import installing, rebuilding, starting, trying, upgrading, written_files
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.deploy.rollout.history import History, is_any_pinned
from litefs_django.deploy.rollout.keeping_copy import MigrationCopy
from litefs_django.deploy.rollout.moving_uploads import AFTER_FAILURE, check_uploads, move_uploads, without_page
from litefs_django.deploy.rollout.rollback import FailedDeploy, roll_back_failure
from litefs_django.deploy.rollout.switching import Switch
from litefs_django.deploy.rollout.trying import Migrations, Trial


@dataclass(frozen=True, kw_only=True)
class Choices:
    """The owner's options for a deploy, named as on the command line."""

    copy_data: bool | None = None  # None asks the owner
    keep_serving: bool = False
    replace_code: bool = False
    replace_secrets: bool = False
    update_requirements: bool = False


@dataclass(kw_only=True)
class Rollout:
    """One deploy. `deployed` is the id of the release that it replaces, or "" if the site has never served."""

    cluster: Cluster
    console: Console
    choices: Choices
    release: Release
    origin: Origin
    archive: Path  # in a directory for temporary files
    site: Site
    environment: Environment | None  # None if the site keeps its variables, or has them by now
    dns: DnsSetup
    data: LocalData | None  # to copy into a new cluster
    backup: str | None  # its URL, for messages
    is_new_site: bool  # True if the owner has named the domain and the machines

    def __post_init__(self) -> None:
        self._history = History(self.cluster)
        self._intent = self._history.plan(self.release.id, origin=self.origin)
        self.deployed = self._history.deployed
        self._is_deployed_too_old = self.cluster.is_too_old(self.deployed)
        self._had_data = any(machine.facts.has_data for machine in self.cluster.machines)  # before this deploy

    # Steps of several procedures

    def check_data_is_settled(self) -> None:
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

    def install(self) -> None:
        if self.is_new_site and not self.deployed:
            rebuilding.mark_as_new_site(self.cluster)
        if self.environment is not None:
            installing.try_environment(self.cluster, self.release, self.environment)
        installing.install(self.cluster, self.console, self.release, self.archive)
        written_files.check_hidden(self.cluster, self.console, self.release, self.site.project)

    def try_release(self, *, moves_uploads: bool = False) -> Trial:
        release = self._to_try(moves_uploads=moves_uploads)
        return trying.try_release(self.cluster, self.console, release, has_new_variables=self.environment is not None)

    def _to_try(self, *, moves_uploads: bool) -> Release:
        return without_page(self.release) if moves_uploads else self.release

    def prepare_services(self) -> None:
        """Check the URLs for alerts, and install the DNS service."""
        machine = self.cluster.machines[0]
        may_have_new_urls = self.environment is not None or machine.facts.fingerprint != self.release.fingerprint
        if "alerts" in self.site.extras and may_have_new_urls:
            for warning in machine.task(self.release.id, "check_alerts"):
                self.console.note(f"Warning: {warning}")
        self.dns.install(self.release)

    def start_nodes(self, *, is_upgrade: bool = False) -> None:
        """Start the stopped nodes, and wait for a primary."""
        self._store_intent()
        self.cluster.share_environment(self.environment)
        self.environment = None
        is_new = not self.deployed
        starting.start_nodes(self.cluster, self.console, self.release, is_new_cluster=is_new, is_upgrade=is_upgrade)

    def _store_intent(self) -> None:
        self.cluster.store_intent(replace(self._intent, generation=self.cluster.next_generation()))

    def create_cache_table(self) -> None:
        if self.site.has_database_cache:
            self.cluster.wait_for_primary().manage("createcachetable", release=self.release.id)

    def has_uploads_to_move(self) -> bool:
        """Return True if the databases have uploads that the release expects in the shared directory."""
        return self.release.shares_uploads and check_uploads(self.cluster, self.release)

    def _switch_with_uploads(self, switch: Switch, copy: MigrationCopy | None = None) -> None:
        def mark_and_move() -> None:
            if copy is not None:
                copy.mark()
            move_uploads(self.cluster, self.console, self.release)

        switch.together("Moving the uploads and switching, while requests wait", mark_and_move)

    # Steps for a site that has never served

    def has_tables(self) -> bool:
        """Return True if the new cluster has tables, from the backup or from an earlier attempt."""
        if not self.backup and not self._had_data:
            return False
        return bool(self.cluster.wait_for_primary().task(self.release.id, "databases_with_tables"))

    def is_from_backup(self) -> bool:
        """Return True if these tables are from the backup."""
        return bool(self.backup) and not (self._had_data and rebuilding.has_copied_data(self.cluster))

    def check_empty_start(self) -> None:
        """Say why the site starts empty. Raise DeployError if it should have found its backup."""
        if self.backup:
            rebuilding.refuse_unless_new_site(self.cluster, self.backup)
        if self.data is None:
            reason = f"{self.backup} contains no backup" if self.backup else "there is no backup to restore"
            self.console.note(f"The site starts with an empty database: the machines are new, and {reason}.")

    @contextmanager
    def restoring_emptiness(self, *, was_empty: bool) -> Iterator[None]:
        """Drop the tables that a refused first deploy has brought. The next one would keep them, and copy nothing."""
        try:
            yield
        except DeployError as error:
            if was_empty and not isinstance(error, Unreachable):
                with suppress(DeployError):  # the next deploy then says that it keeps the data
                    self.cluster.wait_for_primary().task(self.release.id, "drop_tables")
            raise

    def copy(self, data: LocalData | None) -> None:
        if data is not None:
            with self.console.step(f"Copying {data}"):
                primary = self.cluster.wait_for_primary()
                data.copy_to(self.cluster, primary, self.release, self.archive.parent, self.console)

    def rehearse_first(self, *, moves_uploads: bool) -> None:
        trying.rehearse_first(self.cluster, self.console, self._to_try(moves_uploads=moves_uploads))

    def switch_first(self, *, moves_uploads: bool) -> None:
        """Let the servers migrate and start. There is no release to roll back to."""
        switch = Switch(self.cluster, self.console, self.release, self._intent)
        switch.begin()
        if moves_uploads:
            self._switch_with_uploads(switch)
        else:
            switch.together("Migrating, and starting the servers")
        switch.complete(self.cluster.machines)

    def check_first_data(self, data: LocalData | None) -> None:
        """Warn about domains and links in the data that do not fit the new site."""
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

    # Steps of an upgrade

    def rehearse_on_export(self) -> bool:
        """Try the release while the old nodes serve: it cannot use their mount. Return False without a primary."""
        cluster = self.cluster
        primary = cluster.primary
        if primary is None:
            return False
        upgrading.rehearse(cluster, self.console, primary, self.release, has_backup=bool(self.backup))
        trying.check_not_older(cluster, self.console, self.release, primary.facts.current, may_be_broken=True)
        return True

    def stop_nodes_and_try(self) -> list[Machine]:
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
            return self.try_release().migrated
        except DeployError as error:
            if not could_serve:
                raise
            upgrading.resume(cluster, console, running)
            cluster.store_intent(self._history.last)
            raise DeployError(f"{error} The nodes run release {self.deployed} again.") from error

    # Steps for a site that has served

    def restart_site(self, *, is_upgrade: bool) -> None:
        """Start the nodes of a site without a primary, and check the data that they have or restore."""
        had_databases = any(machine.facts.has_data for machine in self.cluster.data_nodes)
        self.start_nodes(is_upgrade=is_upgrade)
        if self._has_only_witness_survived():
            self.check_data_beside_witness()
        elif self.backup and not had_databases:
            rebuilding.note_moments(self.cluster, self.console)
        self.check_tables()

    def _has_only_witness_survived(self) -> bool:
        return not any(machine.facts.generation for machine in self.cluster.data_nodes)

    def check_data_beside_witness(self) -> None:
        """Check the restored backup, if only a witness is left of the site's machines."""
        if self.backup and self._has_only_witness_survived():
            rebuilding.check_restored(self.cluster, self.console, self.release, replaces_secrets=False)

    def check_tables(self) -> None:
        """Compare the release with the tables. The trial does that only if the primary serves."""
        if self.deployed != self.release.id and not self._is_deployed_too_old:
            trying.check_not_older(self.cluster, self.console, self.release, self.deployed, may_be_broken=True)

    def must_move_uploads(self) -> bool:
        """Like `has_uploads_to_move`, but without a task if the deployed release has shared them already."""
        if not self.release.shares_uploads:
            return False
        knows_data = not self._is_deployed_too_old and not self._history.has_unsettled_data
        if knows_data and installing.read_stored(self.cluster, self.deployed).shares_uploads:
            return False
        return self.has_uploads_to_move()

    def rehearse_and_switch(self, running: list[Machine], trial: Trial, *, moves_uploads: bool) -> None:
        """Try the migrations on a copy, and switch. If the release does not serve, roll the `running` machines back."""
        cluster = self.cluster
        switch = Switch(cluster, self.console, self.release, self._intent, self.environment)
        migrations = None
        if switch.is_needed and trial.needs_rehearsal:
            tried = self._to_try(moves_uploads=moves_uploads)
            migrations = trying.rehearse(cluster, self.console, tried, keeps_serving=self.choices.keep_serving)
        copy = MigrationCopy(cluster, self.console, self.release)
        if migrations is not None:
            copy.make(is_optional=bool(self.backup) or migrations.are_additions)
        try:
            switch.begin()
            if moves_uploads:
                self._switch_with_uploads(switch, copy)
            else:
                self._switch(switch, migrations, trial, copy)
            switch.complete(cluster.machines)
        except NotServing as error:
            failed = FailedDeploy(running, migrations.names if migrations else [])
            failure = roll_back_failure(cluster, self.console, self.archive.parent, error, failed)
            if moves_uploads and not self._is_deployed_too_old:
                failure = DeployError(f"{failure}\n{AFTER_FAILURE}")
            copy.complete()
            raise failure from error
        copy.complete()

    def _switch(self, switch: Switch, migrations: Migrations | None, trial: Trial, copy: MigrationCopy) -> None:
        """Switch the machines one by one, or together if the migrations need a hold."""
        if migrations is not None and migrations.needs_hold:
            self.cluster.wait_until_healthy(self.cluster.running)
            switch.together("Migrating and switching, while requests wait", copy.mark, aliases=migrations.aliases)
        elif switch.is_needed:
            copy.mark()
            switch.one_by_one(primary_first=migrations is not None, migrated=trial.migrated)
        else:
            switch.verify()
