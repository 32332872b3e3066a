"""Findings about the files that a release lacks."""

import json
import os
import re
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from django.apps import apps

from litefs_django.conf.directories import has_only_data
from litefs_django.deploy import node_settings
from litefs_django.deploy.common.fix import adding
from litefs_django.deploy.errors import DeployError, SettingsMistake
from litefs_django.deploy.packing.import_paths import is_in_project
from litefs_django.deploy.project.first_settings import compiled_translations
from litefs_django.deploy.project.project import Project
from litefs_django.deploy.review.findings import Finding, listing
from litefs_django.deploy.review.registry import CopiedRelease, release_checks

_MAX_SINGLE_FILES = 3  # for more files, a hint names their directory
_MANIFEST = re.compile(r"[\w-]*(manifest|stats|bundles?)\.json")
_ONLY_COLLECTS = re.compile(r"\b(collectstatic|compress)\b")
_Needed = tuple[Path, Path]  # a file that is left out although Django would load it, and an entry for INCLUDE


def including(project: Project, paths: Iterable[Path]) -> str:
    """Return the line that adds paths to LITEFS_DEPLOY["INCLUDE"]."""
    return adding("INCLUDE", sorted(map(project.name, paths)))


def check_directories(project: Project) -> None:
    """Raise DeployError if a directory cannot be kept or shared as the settings ask."""
    listed = [("DIRECTORIES", name) for name in project.deploy.directories]
    listed += [("SHARED_DIRECTORIES", name) for name in project.deploy.shared_directories]
    for key, name in listed:
        path = project.path(name)
        modules = (file for file in project.files.shipped.values() if file.suffix == ".py")
        has_code = project.directory.is_relative_to(path) or any(path in module.parents for module in modules)
        if not _is_own_directory(project, path) or has_code or os.path.isfile(path):
            raise DeployError(
                f'LITEFS_DEPLOY["{key}"]: {name!r} is not valid. Name a directory in {project.root} that '
                "contains no code, and is in no virtual environment."
            )
        if key == "DIRECTORIES" and project.shares(path):
            raise DeployError(
                f'LITEFS_DEPLOY["DIRECTORIES"]: {name!r} is in a directory that all machines share. Remove the '
                "entry: the deploy then shares the files that the machines have there."
            )
    media = project.shared.get(node_settings.MEDIA)
    if media is not None and not (_is_own_directory(project, media) and has_only_data(media, project.directory)):
        raise SettingsMistake(
            f"MEDIA_ROOT is {media}, but the machines share only a directory in {project.root} that contains no "
            f'code. Add to {project.file}:\n\t    MEDIA_ROOT = os.path.abspath("media")'
        )


def _is_own_directory(project: Project, path: Path) -> bool:
    """Return True if a release can have this directory. It has none of a virtual environment."""
    return path != project.root and is_in_project(path, project.root)


@release_checks.register
def check_left_out(release: CopiedRelease) -> Iterator[Finding]:
    """Compare the release's files with INCLUDE (E102), and with what Django would load (E111)."""
    project = release.project
    include = project.deploy.include
    if lacking := [entry for entry in include if not project.matches(entry)]:
        message = f'LITEFS_DEPLOY["INCLUDE"]: this computer has no {listing(lacking)}.'
        yield Finding("E102", message, f"Build or copy these files, or remove the entries from {project.file}.")
    if outside := [entry for entry in include if not project.path(entry).is_relative_to(project.root)]:
        message = f'LITEFS_DEPLOY["INCLUDE"]: the release lacks {listing(outside)}, which is not in {project.root}.'
        yield Finding("E102", message, f"Link to it from there, and name the link in {project.file}.")
    needed = dict(chain(needed_assets(project), _needed_code(project), _needed_by_settings(project)))
    if needed:
        message = f"The site seems to need files that the release leaves out: {listing(map(project.name, needed))}."
        hint = f"Remove them from .gitignore, or add to {project.file}:"
        yield Finding("E111", message, hint, [including(project, needed.values())])


def needed_assets(project: Project) -> Iterator[_Needed]:
    """Yield the static files, templates and translations that the release leaves out. A build usually makes them."""
    compiles = any("compilemessages" in command for command in project.deploy.build)
    built = compiled_translations(project) if compiles else set()
    for directory in project.locale_directories:
        lacking = (path for path in project.files.left_out(directory) if path.suffix == ".mo" and path not in built)
        yield from ((path, directory / "**/*.mo") for path in lacking)
    for directory in (*project.static_directories, *project.template_directories):
        found = list(project.files.left_out(directory))
        for path in found:
            # A build's directory also has hidden files, such as Vite's manifest, and other names after the next build.
            ignored = [
                above for above in path.parents if above.is_relative_to(directory) and project.files.is_ignored(above)
            ]
            if ignored:
                yield path, ignored[-1]  # the outermost one
            elif len(found) <= _MAX_SINGLE_FILES:
                yield path, path
            else:
                yield path, Path(os.path.commonpath(found))


def _needed_code(project: Project) -> Iterator[_Needed]:
    for path in chain.from_iterable(map(project.files.left_out, project.app_directories)):
        if path.suffix == ".py" and "settings" not in project.name(path) and str(path) not in project.loaded.files:
            yield path, path.parent if path.parent.name == "migrations" else path


def _needed_by_settings(project: Project) -> Iterator[_Needed]:
    for name, place, path in project.named_paths():
        is_data = place in project.written_paths or name in ("LOGGING", "DATABASES") or path.suffix in (".log", ".env")
        if os.path.isfile(path) and not is_data and str(path) not in project.loaded.files:
            yield from ((file, file) for file in project.files.left_out(path))


@release_checks.register
def check_uncollected(release: CopiedRelease) -> Iterator[Finding]:
    """Find static files that are only in the site's own STATIC_ROOT, which the machines replace (E113)."""
    project = release.project
    static_root = project.path(project.loaded.base.get("STATIC_ROOT") or "static")
    sources = project.static_directories  # E111 has the files there that only the release lacks
    uncollected = release.description.uncollected_files if release.description else ()
    names = [name for name in uncollected if not any(os.path.isfile(source / name) for source in sources)]
    # Among old output of collectstatic, they may be those of a removed app. The rehearsal finds any that a page lacks.
    if not names or _has_collected_files(static_root):
        return
    name = project.name(static_root)
    message = f"Static files are only in {name!r}, where collectstatic does not look: {listing(names)}."
    lines = [f'STATICFILES_DIRS = [*globals().get("STATICFILES_DIRS", []), {json.dumps(name)}]']
    if any(project.files.left_out(static_root)):
        lines.append(including(project, [static_root]))
    yield Finding("E113", message, f"To collect them from there, add to {project.file}:", lines)


@release_checks.register
def check_manifests(release: CopiedRelease) -> Iterator[Finding]:
    """Find a bundler's manifest that pages can read from STATIC_ROOT only on this computer (E113)."""
    project = release.project
    own = project.loaded.base.get("STATIC_ROOT")
    if not own or not all(map(_ONLY_COLLECTS.search, project.deploy.build)):  # another command may build it
        return
    root = project.path(own)
    names = [path.relative_to(root).as_posix() for path in root.rglob("*.json") if _MANIFEST.fullmatch(path.name)]
    sources = {*project.static_directories, *(Path(app.path, "static") for app in apps.get_app_configs())}
    is_reported = not _has_collected_files(root)  # by `check_uncollected`, if the release has the file
    lacking = [
        name
        for name in names
        if not name.startswith("CACHE/") and not any(os.path.isfile(source / name) for source in sources)
        if not (is_reported and root / name in project.files.paths)
    ]
    if lacking:
        message = f"The machines build their own STATIC_ROOT, so it lacks these files of yours: {listing(lacking)}."
        hint = (
            f'Let your bundler write to a directory in STATICFILES_DIRS, or add its command to "BUILD" in '
            f"{project.file}. If the files are left over, delete them."
        )
        yield Finding("E113", message, hint)


def _has_collected_files(static_root: Path) -> bool:
    """Return True if `static_root` has a file that an app has, too."""
    sources = {Path(app.path, "static") for app in apps.get_app_configs()} - {static_root}
    names = (path.relative_to(static_root) for path in static_root.rglob("[!.]*"))
    return any(os.path.isfile(source / name) for name in names for source in sources)
