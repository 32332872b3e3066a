"""Runs all checks of a site on a copy of its release."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from litefs_django._litefs.system.json_records import field_values, from_json
from litefs_django.deploy import layout
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.errors import DeployError, MissingPackage, QueryAtImport, Refusals
from litefs_django.deploy.packing.import_paths import import_paths
from litefs_django.deploy.packing.requirements import Requirements
from litefs_django.deploy.project.loading import LoadedSettings, Loader, as_loading_error, base_module, example_value
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review import file_checks
from litefs_django.deploy.review.findings import Description, Finding
from litefs_django.deploy.review.settings_checks import SettingsChecks


class ReleaseReview:
    """Collects the findings about a release. `text` is the deployment's settings, which become litefs_settings.py."""

    def __init__(self, project: Project, text: str, environment: Mapping[str, str], temporary: Path) -> None:
        self._project = project
        self._text = text
        self._environment = environment
        self._temporary = temporary
        self._copy = temporary / "site"  # where `Loader.for_release` puts the files
        self._import_paths = import_paths(project.directory, project.root)
        module = temporary / "settings"
        module.write_text(text, "utf-8")
        name = (project.directory / layout.SETTINGS_FILE).relative_to(project.root).as_posix()
        self.files = dict(sorted((project.files.shipped | {name: module}).items()))
        self.loader = self._unpack()  # for the copy; `run` adds what its settings need in order to load

        # The results of `run`. If the release does not load, `site` and `description` stay None.
        self.site: Site | None = None
        self.description: Description | None = None
        self.secret_key: str | None = None  # that of the release; None if its settings have none
        self.findings: list[Finding] = []  # without the silenced ones
        self.warnings: list[str] = []  # these cannot stop a deploy
        self._lacking_packages: list[str] = []

    def run(self, refusals: Refusals, requirements: Requirements | None, *, has_several_processes: bool) -> None:
        """Run as many checks as possible, so that the owner learns of all problems at once."""
        with refusals.collecting():
            file_checks.check_directories(self._project)
        with refusals.collecting():
            shipped = self._check_settings(refusals)
            self.description = self._describe(shipped, has_several_processes)
            if requirements is not None:
                self._lacking_packages = requirements.lacking(self.description.modules)
        if self.description is None:  # the reason may be in the settings file
            refusals.needs_settings_file = True
        else:
            self._report_errors(self.description, refusals)
        self._check_files()
        if requirements is not None:
            self._check_requirements(requirements, refusals)
        silenced = self._project.loaded.values.get("SILENCED_SYSTEM_CHECKS", ())
        self.findings = [found for found in self.findings if found.id not in silenced or not found.can_be_silenced]

    def _check_settings(self, refusals: Refusals) -> LoadedSettings:
        """Load, check and return the settings of the release. Give `loader` the variables that they have needed."""
        project = self._project
        env_file = project.deploy.env_file
        shipped = self.loader.load_settings(self._text)
        self.secret_key = shipped.values.get("SECRET_KEY")
        if lines := "".join(f"\n\t    {name}={example_value(name)}" for name in shipped.stand_ins):
            fix = f"Let git ignore {env_file}, and add to {env_file}:{lines}"
            refusals.add(f"The settings need more variables. {fix}")
        checks = SettingsChecks(project, shipped, self._copy, self._environment)
        self.findings += checks.run(base_module(self._text))
        self.loader = self.loader.for_settings(shipped)
        return shipped

    def _report_errors(self, description: Description, refusals: Refusals) -> None:
        project = self._project
        for error in description.errors:
            text = f"{error}\n\tThe check ran with {project.file} and {project.deploy.env_file}."
            refusals.add(text, needs_settings_file=True)

    def _check_files(self) -> None:
        """Check the project's files, also if the release does not load: a missing file may be the cause."""
        project = self._project
        description = self.description
        relative = description.storages if description else {}
        foreign = description.foreign_storages if description else {}
        uncollected = description.uncollected_files if description else ()
        storages = {place: Path(os.path.normpath(project.root / path)) for place, path in relative.items()}
        self.findings += file_checks.check_left_out(project)
        self.findings += file_checks.check_written(project, storages)
        self.findings += file_checks.check_kept(project)
        self.findings += file_checks.check_foreign_storages(project, foreign)
        self.findings += file_checks.check_assets(project, uncollected, {})

    def _check_requirements(self, requirements: Requirements, refusals: Refusals) -> None:
        if self.site is not None:
            refusals.add(*requirements.conflicts(self.site.extras, is_asgi=self.site.is_asgi))
        if self._lacking_packages:
            message = "The site uses packages that the machines would not get."
            hint = f"Add them to the dependencies for production ({requirements.source or 'requirements.txt'}):"
            self.findings.append(Finding("E125", message, hint, self._lacking_packages))
        elif not requirements.source:
            message = "The project lists no dependencies, so the machines get only Django."
            self.findings.append(Finding("W113", message, "Write a requirements.txt."))
        for text in requirements.warnings:
            self.findings.append(Finding("W113", text, "--dry-run -v 2 prints what pip gets."))

    def _unpack(self) -> Loader:
        """Copy the release, create the directories in which the site writes, and return a loader for the copy."""
        project = self._project
        loader = Loader.for_release(project.directory, project.root, self.files, self._import_paths, self._temporary)
        # Also those that the owner has not named yet: the site may not load without them, which would hide findings.
        written = [path for path in project.written_paths.values() if not path.suffix]
        for path in (*project.kept, *written):
            if project.root in path.parents and not os.path.isfile(path):
                (self._copy / path.relative_to(project.root)).mkdir(parents=True, exist_ok=True)
        return loader.having(self._environment)

    def _describe(self, shipped: LoadedSettings, has_several_processes: bool) -> Description:
        """Run the task `describe`, and store `site`, its findings and its warnings. Raise DeployError."""
        project = self._project
        deploy = project.deploy
        try:
            if shipped.error:
                raise as_loading_error(shipped.error)
            result, refused = self.loader.describe(
                root=self._copy,
                file=project.file,
                env_file=deploy.env_file,
                static_root=shipped.base.get("STATIC_ROOT"),
                has_several_processes=has_several_processes,
            )
        except (MissingPackage, QueryAtImport):
            raise
        except DeployError as error:
            raise DeployError(
                f"{str(error).replace(f'{self._copy}/', '')}\nThe release has only the variables of {deploy.env_file}, "
                f'and lacks the files that git ignores, unless LITEFS_DEPLOY["INCLUDE"] in {project.file} lists them.'
            ) from error
        description = from_json(Description, result)
        if description.nodes != {name: name in deploy.witnesses for name in deploy.machines}:
            raise DeployError('LITEFS["NODES"] must list the same machines and witnesses as LITEFS_DEPLOY.')
        self.site = Site(
            project=project.directory,
            deploy=deploy,
            environment=self._environment,
            import_paths=self._import_paths,
            **field_values(description.site),
        )
        self.findings += description.findings
        self.warnings += [warning.replace(f"{self._copy}/", "") for warning in description.warnings]
        if reason := shipped.online_reason or project.loaded.online_reason:
            self.warnings.append(
                f"The settings were loaded with the network and {deploy.env_file}. The site has failed without a "
                f"network, and {reason}."
            )
        if refused:
            self.warnings.append(f"A part of the site's start was not tried here, because {refused[0]}.")
        return description
