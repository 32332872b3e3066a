"""The steps of litefs_deploy from its arguments to the start of the rollout."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from litefs_django._litefs.config.validators import redacted
from litefs_django.checks.setups import SHARES_MEDIA_ROOT
from litefs_django.deploy import layout
from litefs_django.deploy.commands import dry_run, interruption, removing, replacing, status
from litefs_django.deploy.commands.restoring import Restore
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import preflight
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.destinations import check_destinations
from litefs_django.deploy.node_settings import SHARED_STORAGE
from litefs_django.deploy.packing.machine_list import without_machines
from litefs_django.deploy.packing.release import Release, ReleaseBuilder
from litefs_django.deploy.project.first_settings import FirstArguments, settings_module
from litefs_django.deploy.project.loading import Loader
from litefs_django.deploy.project.settings_file import (
    PRODUCTION,
    SettingsFile,
    check_same_site,
    check_variables,
    with_shared_uploads,
)
from litefs_django.deploy.rollout import installing
from litefs_django.deploy.rollout.deploying import Rollout
from litefs_django.deploy.rollout.first_data import LocalData
from litefs_django.deploy.rollout.moving_uploads import check_sharing, too_old_for_sharing
from litefs_django.deploy.rollout.prechecks import Clearance
from litefs_django.deploy.rollout.rollback import roll_back


class Deployment:
    """One site with its machines. `temporary` is a directory that lasts as long as the command.

    `is_named` is True if the user has chosen the `file` with --deployment.
    """

    def __init__(
        self, file: SettingsFile, first: FirstArguments | None, console: Console, temporary: Path, *, is_named: bool
    ) -> None:
        self._console = console
        self._temporary = temporary
        self._is_new_site = first is not None
        self._is_saved = bool(file.text)
        checkout = Loader.for_checkout(file.project, temporary)
        if first is not None:
            check_destinations(first.as_settings().machines)
            console.announce(first.as_settings().domains[0], file.path.name)
            file = replace(file, text=file.text or settings_module(file, first, checkout, console))
        elif not file.text:
            others = "".join(f"\nFor {each.path.name}, use --deployment {each.name}." for each in file.others())
            option = "" if file.name == PRODUCTION else f" --deployment {file.name}"
            raise DeployError(
                f"There is no {file.path.name} yet. The first time, name the domain and the machines:\n"
                f"manage.py litefs_deploy example.com root@203.0.113.1 root@203.0.113.2 root@203.0.113.3"
                f"{option}{others}"
            )
        self._file = file
        self._checkout = checkout
        self._settings, self._loaded = file.load(checkout)
        check_same_site(file, self._settings)
        if first is None:
            check_destinations(self._settings.machines)
            if not is_named:
                check_variables(file, self._loaded)
            console.announce(self._settings.domains[0], file.path.name)
        else:
            first.check_matches(file, self._settings, self._loaded)
        if file.name != PRODUCTION or first is not None:
            file.check_separate(self._settings, self._loaded, checkout)
        self.cluster = Cluster(self._settings, console)

    @property
    def project(self) -> Path:
        return self._file.project

    def plan_deploy(self, *, keeps_serving: bool, updates_requirements: bool) -> None:
        clearance = self._check(None, replaces_secrets=True)
        if clearance.builder is not None and self._console.verbosity > 1:
            self._print_files(clearance.builder)
        clearance.report(shows_all=True)
        name = self._file.path.name
        if clearance.refusals:
            if self._must_write_settings(clearance):
                self._console.note(
                    f"A dry run writes no file. Run the command without --dry-run to get the generated settings as "
                    f"{name}. While the problems below remain, it changes no machine."
                )
            raise DeployError(clearance.without_unwritten_file(str(clearance.refusals)))
        self._note_machines()
        replacing.check_deploy(self.cluster, self._console, is_dry_run=True)
        clearance.dns.announce()
        assert clearance.builder is not None
        if self.cluster.newest is None:
            self._print_plan(self._plan_first_deploy(clearance.builder.site))
            return
        release = self._pack(clearance, installing.cluster_secrets(self.cluster), updates_requirements)[0]
        ttl = clearance.builder.site.node_settings.get('LITEFS["LEASE_TTL"]', "")
        plan = dry_run.plan_deploy(self.cluster, release, ttl, clearance.find_pending, keeps_serving=keeps_serving)
        self._print_plan(plan)

    def _plan_first_deploy(self, site: Site) -> Iterator[str]:
        if not self._is_saved:
            yield f"Settings: the deploy writes the generated settings to {self._file.path.name}."
        yield f"Node starts: {installing.names(self.cluster.machines)}."
        if data := LocalData.find(site):
            yield f"Data: the deploy copies {data} only if you agree, or with --copy-data."
        else:
            yield "Data: this computer has none to copy."
        yield "Migrations: all, except those that copied or restored data already has."
        yield "Files: --verbosity 2 shows what the machines get."

    def plan_rollback(self) -> None:
        self._check_rollback(None)
        self._print_plan(dry_run.plan_rollback(self.cluster, self._temporary))

    def plan_restore(self, moment: str) -> None:
        self._check_operation("--restore", None)
        restore = Restore(self.cluster, self._console, moment, self._temporary)
        self._print_plan(dry_run.plan_restore(self.cluster, restore, self._temporary))

    def _print_plan(self, lines: Iterable[str]) -> None:
        if unfinished := self.cluster.unfinished:
            self._console.note(f"Warning: {unfinished.message} {unfinished.hint}")
        if any(machine.is_locked_by_other for machine in self.cluster.machines):
            self._console.note("Warning: another deploy is running, so the plan may change.")
        self._console.note("\n  ".join(["Plan:", *lines]))
        self._console.note("Nothing was changed.")

    def deploy(
        self, *, copies_data: bool | None, keeps_serving: bool, replaces_secrets: bool, updates_requirements: bool
    ) -> None:
        cluster = self.cluster
        console = self._console
        with self._locks() as stack:
            clearance = self._check(stack, replaces_secrets=replaces_secrets)
            builder = clearance.builder
            with clearance.refusals.collecting():
                data = self._find_data(builder.site, copies_data) if builder else None
            if not clearance.refusals:
                self._save("Commit it, and from now on run litefs_deploy without the domain and the machines.")
            elif self._must_write_settings(clearance):
                self._save("No machine was changed. Fix the problems below, and run the same command again.")
            clearance.report(shows_all=False)
            clearance.refusals.raise_if_any()
            assert builder is not None
            self._note_machines()
            replacing.check_deploy(cluster, console)
            clearance.dns.announce()
            clearance.dns.confirm()
            if data is not None and copies_data is None:
                copies_data = console.ask(f"Copy {data} to the machines, with all accounts and their passwords")
            clearance.dns.prove()
            site = builder.site
            secrets = installing.cluster_secrets(cluster)
            release, archive = self._pack(clearance, secrets, updates_requirements)
            deployed = clearance.deployed.release if clearance.deployed else None
            if deployed is not None:
                check_sharing(cluster, console, deployed, release, "Deploy nevertheless")
            installing.claim_machines(cluster, secrets)
            backup = redacted(self._loaded.values["LITEFS"].get("BACKUP") or "BACKUP")
            Rollout(cluster, console, self._temporary).deploy(
                release,
                archive,
                data if copies_data else None,
                clearance.dns,
                keeps_serving=keeps_serving,
                replaces_secrets=replaces_secrets,
                is_new_site=self._is_new_site,
                has_alert_urls="alerts" in site.extras,
                has_database_cache=site.has_database_cache,
                backup=backup if "backup" in site.extras else "",
            )

    def can_share(self) -> bool:
        """Return False if a node has to run this version before it can mount a shared directory."""
        status.deployed(self.cluster, None)
        self.cluster.read_status()
        return not too_old_for_sharing(self.cluster)

    def with_shared_uploads(self) -> SettingsFile:
        """Return the settings with which the machines share MEDIA_ROOT. Raise DeployError."""
        file = replace(self._file, text=with_shared_uploads(self._file.text))
        values = file.load(self._checkout)[1].values
        storage = values.get("STORAGES", {}).get("default", {})
        backend = storage.get("BACKEND")
        if backend == SHARED_STORAGE and {"location", "base_url"}.intersection(storage.get("OPTIONS", ())):
            raise DeployError(
                'STORAGES["default"]["OPTIONS"] has a location or a base_url, which would change the URLs of the '
                "uploads. Remove them: the machines use MEDIA_ROOT and MEDIA_URL."
            )
        if backend == SHARED_STORAGE:
            return file
        if not values.get("MEDIA_ROOT"):
            raise DeployError(
                f"The site has no MEDIA_ROOT. Add this to {file.path.name}, above the call of configure_machine():\n"
                '    MEDIA_ROOT = os.path.abspath("media")'
            )
        if not values.get(SHARES_MEDIA_ROOT):
            raise DeployError(
                f'{file.path.name} needs a call like configure_machine(globals(), databases=...). "Upgrade" in the '
                "manual shows how to add it."
            )
        raise DeployError(
            f'STORAGES["default"] is {backend}. The move needs Django\'s own storage there, so remove that setting.'
        )

    def _pack(self, clearance: Clearance, secrets: dict[str, str], updates_requirements: bool) -> tuple[Release, Path]:
        builder = clearance.builder
        deployed = clearance.deployed
        archive = self._temporary / "release.tar.gz"
        assert builder is not None
        with self._console.step("Packing the release"):
            replaced = deployed.replaced_after(builder.site.environment) if deployed else []
            time = deployed.requirements_time if deployed else ""
            if updates_requirements:
                time = datetime.now(UTC).isoformat()
            return builder.write(archive, secrets["LITEFS_SECRET"], replaced, time), archive

    def roll_back(self, *, replaces_secrets: bool) -> None:
        with self._locks() as stack:
            self._check_rollback(stack)
            if self.cluster.newest is not None:
                installing.claim_machines(self.cluster, installing.cluster_secrets(self.cluster))
            roll_back(self.cluster, self._console, self._temporary, replaces_secrets=replaces_secrets)

    def _check_rollback(self, stack: ExitStack | None) -> None:
        with self._console.step("Checking the machines"):
            self.cluster.connect(stack)
            preflight.check_machines(self.cluster)
            preflight.check_upgraded(self.cluster.machines)
        if self.cluster.newest is not None:
            self._note_machines("When it is back, `litefs_deploy status` names the next step. Or replace it.")

    @contextmanager
    def locked(self, action: str) -> Iterator[Cluster]:
        with self._locks() as stack:
            self._check_operation(action, stack)
            yield self.cluster

    def _check_operation(self, action: str, stack: ExitStack | None) -> None:
        """A machine that does not run this site counts as absent."""
        cluster = self.cluster
        with self._console.step("Checking the machines"):
            own = status.deployed(cluster, stack)
            for machine in [each for each in cluster.machines if each not in own]:
                cluster.give_up(machine, Unreachable(f"{machine} does not run this site yet. Deploy first."))
            preflight.check_operation(cluster, action)
            preflight.check_upgraded(cluster.machines)
            cluster.read_status()

    def remove(self, names: Sequence[str]) -> None:
        """Take these machines out of the cluster, of the settings, and of the deployed release."""
        cluster = self.cluster
        if set(self._settings.data_nodes) <= set(names):
            raise DeployError(
                f"{names[-1]} is the last machine with data. To shut the site down, get its data with "
                "`litefs_deploy download`, and turn the machine off."
            )
        file, remaining = self._without(names)
        with self._locks() as stack:
            with self._console.step("Checking the machines"):
                preflight.check_upgraded(status.deployed(cluster, stack))
            removal = removing.Removal(cluster, self._console, self._temporary, file.project, remaining)
            removal.remove(names, file.path.name, lambda: self.replace_settings(file))

    def replace_machines(self, names: Sequence[str]) -> None:
        with self._locks() as stack:
            with self._console.step("Checking the machines"):
                self.cluster.connect(stack)
                replacing.check_replacement(self.cluster, self._console, names)
                preflight.check_upgraded(self.cluster.machines)
            self._note_machines("Start it, or replace it, too.")
            replacing.replace_machines(self.cluster, self._console, names, self._temporary, self._file.project)

    def recover(self) -> None:
        """Give up the machines that do not answer, if they are a majority, and continue with the deployed release."""
        with self._locks() as stack:
            with self._console.step("Checking the machines"):
                preflight.check_upgraded(status.deployed(self.cluster, stack))
            file, remaining = self._without(removing.find_lost(self.cluster))
            removal = removing.Removal(self.cluster, self._console, self._temporary, file.project, remaining)
            removal.recover(file.path.name, lambda: self.replace_settings(file))

    @contextmanager
    def _locks(self) -> Iterator[ExitStack]:
        """Yield the stack for the locks. Add the unfinished operation and its fix to an error in the block."""
        try:
            with ExitStack() as stack:
                yield stack
        except KeyboardInterrupt:
            interruption.report_outage(self.cluster, self._console)
            raise
        except DeployError as error:
            unfinished = self.cluster.unfinished
            if unfinished or interruption.is_lost_connection(error):
                interruption.report_outage(self.cluster, self._console)
            if unfinished:
                raise DeployError(f"{error}\n{unfinished.message} {unfinished.hint}") from error
            raise

    def _without(self, names: Sequence[str]) -> tuple[SettingsFile, DeploySettings]:
        file = replace(self._file, text=without_machines(self._file.text, names))
        remaining = file.load(self._checkout)[0]
        if set(remaining.machines) != set(self._settings.machines) - set(names):
            raise DeployError(
                f'{file.path.name} computes its machines, so this command cannot remove one. Write "MACHINES" in '
                "LITEFS_DEPLOY as a plain dictionary."
            )
        return file, remaining

    def replace_settings(self, file: SettingsFile) -> None:
        if file.text != self._file.text:
            newline = "\r\n" if b"\r\n" in file.path.read_bytes() else "\n"
            file.path.write_text(file.text, "utf-8", newline=newline)
            self._console.note(f"Changed {file.path}. Commit it.")

    def _check(self, stack: ExitStack | None, *, replaces_secrets: bool) -> Clearance:
        """Without a `stack` for the locks, this is a dry run."""
        clearance = Clearance(self._file, self._loaded, self.cluster, self._console, self._temporary)
        with self._console.step("Checking the site and the machines"):
            clearance.run(stack, is_new_site=self._is_new_site)
        clearance.check_secrets(has_consent=replaces_secrets)
        return clearance

    def _find_data(self, site: Site, copies_data: bool | None) -> LocalData | None:
        if self.cluster.newest is not None:
            if copies_data:
                self._console.note("--copy-data has no effect: the site is deployed, and keeps its data.")
            return None
        data = LocalData.find(site)
        if data is None:
            if copies_data:
                raise DeployError("--copy-data: this computer has no database that contains data. Remove the option.")
            return None
        if data.uploads and copies_data is not False and site.project.is_relative_to(data.uploads.resolve()):
            raise DeployError(
                f"The uploads are in {data.uploads}, so the project's code and secrets would be copied as uploads. "
                "Move the uploads to a directory of their own, and set MEDIA_ROOT to it. Or add --no-copy-data."
            )
        if copies_data is None and not self._console.is_interactive:
            raise DeployError(f"Add --copy-data to start with {data}, or --no-copy-data to start without.")
        return data

    def _must_write_settings(self, clearance: Clearance) -> bool:
        """Return True if the owner needs the settings file to fix a refusal, and it does not exist yet."""
        return not self._is_saved and (clearance.needs_editing or self._file.path.name in str(clearance.refusals))

    def _save(self, next_step: str) -> None:
        if not self._is_saved:
            self._file.path.write_text(self._file.text, "utf-8")
            self._console.note(f"Wrote {self._file.path}. {next_step}")

    def _note_machines(self, advice: str = "Deploy again when it is back, or replace it.") -> None:
        note = self._console.note
        for machine, error in self.cluster.absent.items():
            note(f"{error}\nContinuing without {machine.name}. {advice}")
        if self.cluster.newest is None:
            ports = "80 and 443 for visitors"
            if len(self._settings.machines) > 1:
                ports += f", and {layout.RELAY_PORT} and {layout.PROXY_PORT} between the machines"
            note(f"Open these TCP ports: {ports}.")

    def _print_files(self, builder: ReleaseBuilder) -> None:
        files = {} if self._is_saved else {self._file.path.name: self._file.text}
        files.update(builder.rendered)
        files["environment (without the values)"] = "".join(f"{name}\n" for name in builder.site.environment)
        own = (name for name, path in builder.files.items() if self._is_saved or path.parent != self._temporary)
        files["files of the project"] = "".join(f"{name.removeprefix('site/')}\n" for name in own)
        for name, text in files.items():
            self._console.note(f"==> {name} <==\n{text}\n")
