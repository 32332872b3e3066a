"""The lines that a first deploy writes into its settings, and that litefs_local assumes."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from django.conf import settings

from litefs_django.conf.directories import has_only_data
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.development_data import local_uploads
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.common.storages import storage_directories
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.requirements import find_root
from litefs_django.deploy.project.first_settings import MAIL_ADMINS, FirstArguments, draft_settings
from litefs_django.deploy.project.loading import LoadedSettings, Loader
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.project.settings_file import SettingsFile
from litefs_django.deploy.review.file_checks import needed_assets
from litefs_django.deploy.review.findings import listing
from litefs_django.deploy.review.fixes import find_fixes


class Generated(NamedTuple):
    """The settings of a first deploy, which are not written yet."""

    file: SettingsFile
    deploy: DeploySettings
    loaded: LoadedSettings
    fix: Fix  # what they add for this site


def generate_settings(
    file: SettingsFile, first: FirstArguments, checkout: Loader, console: Console, *, is_dry_run: bool
) -> Generated:
    """Generate and load the settings. Write no file, and in a dry run ask nothing. Raise DeployError."""
    draft = draft_settings(file, first, checkout, console, is_dry_run=is_dry_run)
    file = replace(file, text=draft.render(Fix()))
    deploy, loaded = file.load(checkout)
    fix = _find_fix(file, deploy, loaded, console, is_dry_run=is_dry_run)
    if not draft.has_jobs:
        fix = replace(fix, workers=(), schedule={})
    if fix.lines:
        file = replace(file, text=draft.render(fix))
        deploy, loaded = file.load(checkout)
    return Generated(file, deploy, loaded, fix)


def _find_fix(
    file: SettingsFile, deploy: DeploySettings, loaded: LoadedSettings, console: Console, *, is_dry_run: bool
) -> Fix:
    """Return what the generated settings lack, wherever there is one right answer, or the owner gives it."""
    fixes = []
    with suppress(DeployError):  # the checks report it, together with the other problems
        project = Project.of_deployment(file, find_root(file.project), deploy, loaded)
        fixes.append(first_fix(project))
        fixes.append(_offer_assets(project, Fix.combine(fixes), console, is_dry_run=is_dry_run))
    # An explicit False in the site's own settings stays.
    if loaded.values.get("ADMINS") and "MAIL_ADMINS" not in (loaded.base.get("LITEFS", {}).get("ALERTS") or {}):
        fixes.append(Fix(settings=[MAIL_ADMINS]))
    return Fix.combine(fixes)


def _offer_assets(project: Project, fix: Fix, console: Console, *, is_dry_run: bool) -> Fix:
    """Return the fix that ships the assets that git ignores. Static files are public, so --noinput does not agree."""
    written = [*map(project.path, (*fix.shared_directories, *fix.directories))]
    needed = {path: entry for path, entry in needed_assets(project) if not any(map(path.is_relative_to, written))}
    if not needed or project.silences("E111") or not console.is_interactive:
        return Fix()
    found = f"The site seems to need files that git ignores: {listing(map(project.name, needed))}."
    if is_dry_run:
        console.note(f"{found} The dry run assumes that you deploy them.")
    elif not console.agrees(f"{found}\nEveryone can read static files. Include these files in each release"):
        return Fix()
    return Fix(include=[*map(project.name, needed.values())])


def first_fix(project: Project) -> Fix:
    """Return all fixes of the project as one. It starts no process but git, and raises DeployError if that fails."""
    found = find_fixes(project, dict(_other_storages(project)))
    return Fix.combine(finding.fix for finding in found if finding.fix)


def describe(fix: Fix) -> str:
    """Return the fix as indented lines for the terminal, each after a line break."""
    keys = {
        "SHARED_DIRECTORIES": fix.shared_directories,
        "DIRECTORIES": fix.directories,
        "INCLUDE": fix.include,
        "WORKERS": fix.workers,
        "SCHEDULE": fix.schedule,
    }
    lines = [f'"{key}": {json.dumps(value, ensure_ascii=False)}' for key, value in keys.items() if value]
    return "".join(f"\n    {line}" for line in (*lines, *fix.settings))


def _other_storages(project: Project) -> Iterator[tuple[str, Path]]:
    """Yield the storages of this process that the project's settings have, too, except those among the uploads."""
    theirs = project.loaded.values.get("STORAGES", {})
    differing = [alias for alias, entry in settings.STORAGES.items() if _backend(theirs.get(alias)) != _backend(entry)]
    skipped = [f'STORAGES["{alias}"]' for alias in ("default", *differing)]
    uploads = local_uploads()
    try:
        directories = storage_directories()
    except DeployError:  # the machines may have the variable that this computer lacks; otherwise, the checks report it
        return
    for place, path in directories.items():
        is_upload = uploads is not None and path.is_relative_to(uploads) and has_only_data(uploads, project.directory)
        if place not in skipped and not is_upload and project.root in path.parents:
            yield place, path


def _backend(entry: dict[str, object] | None) -> object:
    return entry and entry.get("BACKEND")
