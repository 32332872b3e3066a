"""The steps of litefs_deploy from its arguments to the start of the rollout."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from litefs_django._litefs.system.paths import exists
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django.deploy import installing, layout, preflight
from litefs_django.deploy.cluster import Cluster
from litefs_django.deploy.console import Console
from litefs_django.deploy.deployed_secrets import DeployedSecrets
from litefs_django.deploy.environment_file import check_not_committed, read_environment_file, readable_variables
from litefs_django.deploy.errors import DeployError, Refusals
from litefs_django.deploy.first_settings import FirstArguments, settings_module
from litefs_django.deploy.local_data import LocalData
from litefs_django.deploy.packing.release import ReleaseBuilder
from litefs_django.deploy.packing.requirements import Requirements, find_requirements
from litefs_django.deploy.review.findings import Finding
from litefs_django.deploy.review.loading import Loader
from litefs_django.deploy.review.project import Project
from litefs_django.deploy.review.release_review import ReleaseReview
from litefs_django.deploy.rollout import Rollout
from litefs_django.deploy.settings_file import PRODUCTION, SettingsFile, check_same_site


class Deployment:
    """One site with its machines. `temporary` is a directory that lasts as long as the command."""

    def __init__(self, file: SettingsFile, first: FirstArguments | None, console: Console, temporary: Path) -> None:
        self._console = console
        self._temporary = temporary
        self._is_new_site = first is not None
        self._is_saved = bool(file.text)
        self._needs_editing = False
        self._refusals = Refusals()
        self._warnings: list[str] = []
        checkout = Loader.for_checkout(file.project, temporary)
        if first is not None:
            console.announce(first.as_settings().domains[0], file.path.name)
            file = replace(file, text=file.text or settings_module(file, first, checkout, console))
        elif not file.text:
            others = "".join(f"\nFor {each.path.name}, use --deployment {each.name}." for each in file.others())
            raise DeployError(
                f"There is no {file.path.name} yet. The first time, name the domain and the machines:\n"
                f"manage.py litefs_deploy example.com root@203.0.113.1 root@203.0.113.2 root@203.0.113.3"
                f"{f' --deployment {file.name}' * (file.name != PRODUCTION)}{others}"
            )
        self._file = file
        self._settings, self._loaded = file.load(checkout)
        check_same_site(file, self._settings)
        if first is None:
            console.announce(self._settings.domains[0], file.path.name)
        else:
            first.check_matches(file, self._settings, self._loaded)
        if file.name != PRODUCTION or first is not None:
            file.check_separate(self._settings, self._loaded, checkout)
        self.cluster = Cluster(self._settings, console)

    def deploy(
        self, *, is_dry_run: bool, copies_data: bool | None, keeps_serving: bool, replaces_secrets: bool
    ) -> None:
        cluster, console = self.cluster, self._console
        with ExitStack() as stack:
            with console.step("Checking the site and the machines"):
                builder, deployed = self._check(None if is_dry_run else stack)
            if builder is not None and is_dry_run:
                self._print_files(builder)
            for text in self._warnings:
                console.note(f"Warning: {text}")
            data = LocalData.find(builder.site) if builder is not None and not cluster.newest else None
            if builder is not None and not is_dry_run:
                self._check_data_option(data, copies_data)
            if builder is not None and deployed is not None:
                self._check_secrets(deployed, builder.site.environment, has_consent=replaces_secrets or is_dry_run)
            if not is_dry_run and self._needs_editing:
                self._save("No machine was changed. Add the lines below at its end, and run the same command again.")
            self._refusals.raise_if_any()
            assert builder is not None
            self._note_machines()
            if is_dry_run:
                console.note("Nothing was changed.")
                return
            if data is not None and copies_data is None:
                copies_data = console.ask(f"Copy {data} to the machines")
            self._save("Commit it, and from now on run litefs_deploy without the domain and the machines.")
            secrets, archive = installing.cluster_secrets(cluster), self._temporary / "release.tar.gz"
            with console.step("Packing the release"):
                replaced = deployed.replaced_after(builder.site.environment) if deployed else []
                release = builder.write(archive, secrets["LITEFS_SECRET"], replaced)
            installing.claim_machines(cluster, secrets)
            Rollout(cluster, console, self._temporary).deploy(
                release, archive, data if copies_data else None, keeps_serving=keeps_serving
            )

    def roll_back(self) -> None:
        with ExitStack() as stack:
            with self._console.step("Checking the machines"):
                self.cluster.connect(stack)
                preflight.check_machines(self.cluster)
            if self.cluster.newest is not None:
                self._note_machines()
                installing.claim_machines(self.cluster, installing.cluster_secrets(self.cluster))
            Rollout(self.cluster, self._console, self._temporary).roll_back()

    def _check(self, stack: ExitStack | None) -> tuple[ReleaseBuilder | None, DeployedSecrets | None]:
        """Collect all refusals and warnings. With a `stack`, lock the machines until it closes."""
        cluster, refusals = self.cluster, self._refusals
        requirements = deployed = machines = None
        with refusals.collecting():
            requirements = find_requirements(self._file.project)
        with refusals.collecting():
            cluster.connect(stack)
            machines = run_in_thread(lambda: preflight.check_all(cluster, requirements, self._warnings.append))
            if cluster.newest is not None and preflight.has_domain(cluster, cluster.newest):
                deployed = DeployedSecrets.read(cluster.newest)
        builder = None
        is_first = deployed is None and (
            self._is_new_site or (not cluster.absent and all(each.facts for each in cluster.machines))
        )
        # Machines that do not answer may have the variables that this computer lacks.
        if is_first or deployed is not None or not self._loaded.stand_ins:
            with refusals.collecting():
                builder = self._review(requirements, self._environment(deployed), is_first_deploy=is_first)
        if machines is not None:
            with refusals.collecting():
                machines.result()
        return builder, deployed

    def _environment(self, deployed: DeployedSecrets | None) -> Mapping[str, str]:
        """Return this computer's variables, or without a file those of the last deploy."""
        path, old = self._settings.environment_path(self._file.project), deployed.variables if deployed else {}
        if not exists(path):
            if old:
                self._console.note(f"This computer has no {path.name}, so the machines keep their variables.")
            return old
        with self._refusals.collecting():
            check_not_committed(path)
        with self._refusals.collecting():
            read_environment_file(path, old, self._warnings.append)
        return readable_variables(path)

    def _review(
        self, requirements: Requirements | None, environment: Mapping[str, str], *, is_first_deploy: bool
    ) -> ReleaseBuilder | None:
        file = self._file
        project = Project(
            directory=file.project,
            root=requirements.root if requirements else file.project,
            deployment=file.name,
            file=file.path.name,
            deploy=self._settings,
            loaded=self._loaded,
            foreign=[file.project / Path(each.env_file).expanduser() for each in file.others()],
        )
        review = ReleaseReview(project, file.text, environment, self._temporary)
        review.run(self._refusals)
        self._needs_editing = review.site is None
        self._warnings += review.warnings
        self._sort_findings(review.findings, is_first_deploy=is_first_deploy)
        if review.site is None or requirements is None:
            return None
        return ReleaseBuilder(review.site, requirements, review.files)

    def _sort_findings(self, findings: Sequence[Finding], *, is_first_deploy: bool) -> None:
        stopping = [each for each in findings if each.stops(is_first_deploy=is_first_deploy)]
        self._warnings += [str(each) for each in findings if each not in stopping]
        newest = self.cluster.newest
        # The upgrade must go through: until then, a deploy with the old code deletes the files.
        if newest is not None and "keeps_files" not in newest.facts:
            self._warnings += [f"{each}\n\tThe next deploy stops until this is mended." for each in stopping]
        elif stopping:
            silenced = [*self._loaded.values.get("SILENCED_SYSTEM_CHECKS", ()), stopping[0].id]
            self._needs_editing = True
            self._refusals.add(*map(str, stopping))
            self._refusals.footer = (
                f"If a finding with an id does not apply, silence it in {self._file.path.name}, like this: "
                f"SILENCED_SYSTEM_CHECKS = {json.dumps(silenced)}\n"
                f"If you create {self._settings.env_file}, add it to .gitignore."
            )

    def _check_data_option(self, data: LocalData | None, copies_data: bool | None) -> None:
        if copies_data and self.cluster.newest is not None:
            self._console.note("--copy-data has no effect: the site is deployed, and keeps its data.")
        elif copies_data and data is None:
            self._refusals.add("--copy-data: this computer has no database that contains data. Remove the option.")
        elif copies_data is None and data is not None and not self._console.is_interactive:
            self._refusals.add(f"Add --copy-data to start with {data}, or --no-copy-data to start without.")

    def _check_secrets(self, deployed: DeployedSecrets, new: Mapping[str, str], *, has_consent: bool) -> None:
        console, name = self._console, self._settings.env_file
        if changed := deployed.changed(new):
            console.note(f"{name} changes these variables: {', '.join(changed)}")
        key_names = [each for each, value in new.items() if value == self._loaded.values.get("SECRET_KEY")]
        if losses := deployed.losses(new, key_names):
            problem = f"{name} may be an old file. It would {'; and '.join(losses)}."
            if has_consent:
                console.note(f"Warning: {problem}")
            elif self._refusals or not console.agrees(f"{problem}\nDeploy nevertheless"):
                self._refusals.add(
                    f"{problem} Correct the file, or move it away to keep the machines' variables. If the change is "
                    "intended, add --replace-secrets."
                )

    def _save(self, next_step: str) -> None:
        if not self._is_saved:
            self._file.path.write_text(self._file.text, "utf-8")
            self._console.note(f"Wrote {self._file.path}. {next_step}")

    def _note_machines(self) -> None:
        note = self._console.note
        for machine, error in self.cluster.absent.items():
            note(f"{error}\nContinuing without {machine.name}. Deploy again when it is back, or replace it.")
        if self.cluster.newest is None:
            between = f", and {layout.RELAY_PORT} and {layout.PROXY_PORT} between the machines"
            note(f"Open these TCP ports: 80 and 443 for visitors{between * (len(self._settings.machines) > 1)}.")

    def _print_files(self, builder: ReleaseBuilder) -> None:
        files = ({} if self._is_saved else {self._file.path.name: self._file.text}) | builder.rendered
        files["environment (without the values)"] = "".join(f"{name}\n" for name in builder.site.environment)
        own = (name for name, path in builder.files.items() if self._is_saved or path.parent != self._temporary)
        files["files of the project"] = "".join(f"{name.removeprefix('site/')}\n" for name in own)
        for name, text in files.items():
            self._console.note(f"==> {name} <==\n{text}\n")
