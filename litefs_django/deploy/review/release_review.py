"""Runs all checks of a site on a copy of its release."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

from litefs_django.deploy import layout
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.errors import DeployError, MissingPackage, QueryAtImport, Refusals
from litefs_django.deploy.packing.import_paths import import_paths
from litefs_django.deploy.project.loading import LoadedSettings, Loader, as_loading_error, base_module, example_value
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review import file_checks, settings_checks  # noqa: F401  # registers the checks
from litefs_django.deploy.review.debug_mode import find_debug_effects
from litefs_django.deploy.review.findings import Description, Finding, causes_first
from litefs_django.deploy.review.fixes import check_needs
from litefs_django.deploy.review.queue_checks import missing_commands
from litefs_django.deploy.review.registry import CopiedRelease, release_checks
from litefs_django.deploy.review.written_checks import check_foreign
from litefs_django.system.json_records import field_values, from_json
from litefs_django.system.threads import run_in_thread


@release_checks.register
def check_project(release: CopiedRelease) -> Iterator[Finding]:
    """Check the directories, servers, workers and jobs that the site needs."""
    project = release.project
    description = release.description
    relative = description.storages if description else {}
    storages = {place: Path(os.path.normpath(project.root / path)) for place, path in relative.items()}
    yield from check_needs(project, storages)
    yield from check_foreign(project, description.foreign_storages if description else {})


class ReleaseReview:
    """Collects the findings about a release. `text` is the deployment's settings, which become litefs_settings.py."""

    def __init__(self, project: Project, text: str, environment: Mapping[str, str], temporary: Path) -> None:
        self._project = project
        self._text = text
        self.environment = environment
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
        self.shipped: LoadedSettings | None = None  # the settings, as they load in the copy
        self.secret_key: str | None = None  # that of the release; None if its settings have none
        self.findings: list[Finding] = []  # without the silenced ones
        self.warnings: list[str] = []  # about the checks themselves

    def run(self, refusals: Refusals, *, has_several_processes: bool) -> None:
        """Run as many checks as possible, so that the owner learns of all problems at once."""
        project = self._project
        with refusals.collecting():
            file_checks.check_directories(project)
        with refusals.collecting():
            shipped = self._load_settings(refusals)
            comparing = run_in_thread(lambda: find_debug_effects(self.loader, self._text, shipped, self._copy))
            with refusals.collecting():  # a missing file may be the cause, so the other checks still run
                self.description = self._describe(shipped, has_several_processes)
            release = CopiedRelease(
                project=project,
                copy=self._copy,
                shipped=shipped,
                base=base_module(self._text),
                environment=self.environment,
                debug=comparing.result(),
                description=self.description,
            )
            found = [*release_checks.run(release), *(release.description.findings if release.description else ())]
            self.findings = causes_first(it for it in found if not (project.silences(it.code) and it.can_be_silenced))
        if self.description is None:  # the reason may be in the settings file
            refusals.needs_settings_file = True
            return
        for error in self.description.errors:
            text = f"{error}\n\tThe check ran with {project.file} and {project.deploy.env_file}."
            refusals.add(text, needs_settings_file=True)

    @property
    def other_warnings(self) -> list[str]:
        """The warnings of Django's own system checks, and of those of the site's apps."""
        return [text.replace(f"{self._copy}/", "") for text in self.description.warnings] if self.description else []

    def _load_settings(self, refusals: Refusals) -> LoadedSettings:
        """Load the settings of the release. Give `loader` the variables that they have needed."""
        env_file = self._project.deploy.env_file
        shipped = self.loader.load_settings(self._text)
        self.shipped = shipped
        self.secret_key = shipped.values.get("SECRET_KEY")
        if lines := "".join(f"\n\t    {name}={example_value(name)}" for name in shipped.stand_ins):
            fix = f"Let git ignore {env_file}, and add to {env_file}:{lines}"
            refusals.add(f"The settings need more variables. {fix}")
        self.loader = self.loader.for_settings(shipped)
        return shipped

    def _unpack(self) -> Loader:
        """Copy the release, create the directories in which the site writes, and return a loader for the copy."""
        project = self._project
        loader = Loader.for_release(project.directory, project.root, self.files, self._import_paths, self._temporary)
        # Also those that the owner has not named yet: the site may not load without them, which would hide findings.
        written = [path for path in project.written_paths.values() if not path.suffix]
        for path in (*project.kept, *written):
            if project.root in path.parents and not os.path.isfile(path):
                (self._copy / path.relative_to(project.root)).mkdir(parents=True, exist_ok=True)
        return loader.having(self.environment)

    def _describe(self, shipped: LoadedSettings, has_several_processes: bool) -> Description:
        """Run the task `describe`, and store `site`. Raise DeployError."""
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
        except MissingPackage, QueryAtImport:
            raise
        except DeployError as error:
            raise DeployError(
                f"{str(error).replace(f'{self._copy}/', '')}\nThe release has only the variables of {deploy.env_file}, "
                f'and lacks the files that git ignores, unless LITEFS_DEPLOY["INCLUDE"] in {project.file} lists them.'
                f"{shipped.suspect_variables(str(error), deploy.env_file)}"
            ) from error
        description = from_json(Description, result)
        if description.nodes != {name: name in deploy.witnesses for name in deploy.machines}:
            raise DeployError('LITEFS["NODES"] must list the same machines and witnesses as LITEFS_DEPLOY.')
        self.site = Site(
            project=project.directory,
            deploy=deploy,
            environment=self.environment,
            import_paths=self._import_paths,
            missing_workers=missing_commands(project),
            **field_values(description.site),
        )
        if reason := shipped.online_reason or project.loaded.online_reason:
            self.warnings.append(
                f"The settings were loaded with the network and {deploy.env_file}. The site has failed without a "
                f"network, and {reason}."
            )
        if refused:
            self.warnings.append(f"A part of the site's start was not tried here, because {refused[0]}.")
        return description
