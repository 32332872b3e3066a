"""Findings about the files that a release lacks, and about those that the site writes."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, filterfalse
from pathlib import Path

from litefs_django.deploy import node_settings
from litefs_django.deploy.common.site import local_uploads
from litefs_django.deploy.project.project import DATABASE_EXTENSIONS, Project
from litefs_django.deploy.review.findings import Finding, listing

_ONE_MACHINE_EACH = (
    "Each machine has its own files, so a file that one writes is missing on the others, and no backup has it."
)
_NO_BACKUP = "No backup has these files: they are lost with the machine."
_MAX_SINGLE_FILES = 3  # for more files, a hint names their directory


def adding(project: Project, key: str, paths: Iterable[Path]) -> str:
    """Return the line that adds paths to a list in LITEFS_DEPLOY."""
    if key == "INCLUDE" and project.deploy.include is None:  # the line replaces the default
        places = (*project.static_directories, *project.locale_directories)
        paths = [*paths, *(it for it in places if any(it in path.parents for path in project.files.shipped_ignored))]
    names = json.dumps(sorted({project.name(path) for path in paths}), ensure_ascii=False)
    if key in project.loaded.values["LITEFS_DEPLOY"]:
        return f'LITEFS_DEPLOY["{key}"] += {names}'
    return f'LITEFS_DEPLOY.setdefault("{key}", []).extend({names})'


def check_left_out(project: Project) -> Iterator[Finding]:
    include = project.deploy.include or ()
    if lacking := list(filterfalse(project.matches, include)):
        message = f'LITEFS_DEPLOY["INCLUDE"]: this computer has no {listing(lacking)}.'
        yield Finding("E102", message, f"Build or copy these files, or remove the entries from {project.file}.")
    if outside := [each for each in include if not project.path(each).is_relative_to(project.root)]:
        message = f'LITEFS_DEPLOY["INCLUDE"]: the release lacks {listing(outside)}, which is not in {project.root}.'
        yield Finding("E102", message, f"Link to it from there, and name the link in {project.file}.")
    # Each file that is left out although Django would load it, with an entry for INCLUDE.
    if needed := dict(chain(_needed_assets(project), _needed_code(project), _needed_by_settings(project))):
        message = f"The site seems to need files that the release leaves out: {listing(map(project.name, needed))}."
        hint = f"Remove them from .gitignore, or add to {project.file}:"
        yield Finding("E111", message, hint, [adding(project, "INCLUDE", needed.values())])
    yield from _check_tracked(project, project.files.tracked.difference(needed))
    if project.deploy.include is not None:
        return
    if ignored := project.files.shipped_ignored:
        message = f"The release contains files that git ignores: {listing(map(project.name, ignored))}."
        line = adding(project, "INCLUDE", ())
        yield Finding("W102", message, f"Name those that the site needs in {project.file}:", [line])


def _check_tracked(project: Project, paths: Iterable[Path]) -> Iterator[Finding]:
    uploads = local_uploads()
    visible = (path for path in paths if not path.name.startswith(".") and ".envs" not in path.parts)
    if tracked := [path for path in visible if any(project.files.left_out(path))]:
        message = f"The release leaves out files that git tracks: {listing(map(project.name, tracked))}."
        if any(uploads in path.parents for path in tracked):
            message += " Uploads reach the machines only with --copy-data."
        yield Finding("W101", message, f'If the code opens them, add them to "INCLUDE" in {project.file}.')


def _needed_assets(project: Project) -> Iterator[tuple[Path, Path]]:
    for directory in (*project.static_directories, *project.template_directories):
        found = list(project.files.left_out(directory))
        for path in found:
            # A build's directory also has hidden files, such as Vite's manifest, and other names after the next build.
            ignored = [it for it in path.parents if it.is_relative_to(directory) and project.files.is_ignored(it)]
            if ignored:
                yield path, ignored[-1]
            elif len(found) <= _MAX_SINGLE_FILES:
                yield path, path
            else:
                yield path, Path(os.path.commonpath(found))


def _needed_code(project: Project) -> Iterator[tuple[Path, Path]]:
    for directory in project.locale_directories:
        yield from ((path, directory / "**/*.mo") for path in project.files.left_out(directory) if path.suffix == ".mo")
    for path in chain.from_iterable(map(project.files.left_out, project.app_directories)):
        if path.suffix == ".py" and "settings" not in project.name(path) and str(path) not in project.loaded.files:
            yield path, path.parent if path.parent.name == "migrations" else path


def _needed_by_settings(project: Project) -> Iterator[tuple[Path, Path]]:
    for name, place, path in project.named_paths():
        is_data = place in project.written_paths or name in ("LOGGING", "DATABASES") or path.suffix in (".log", ".env")
        if os.path.isfile(path) and not is_data and str(path) not in project.loaded.files:
            yield from ((each, each) for each in project.files.left_out(path))


def check_written(project: Project, storages: Mapping[str, Path]) -> Iterator[Finding]:
    """`storages` has the directory of each storage on the disk that the site uses."""
    for place, path in storages.items():
        if not project.keeps(path):
            yield _as_lost_storage(project, place, path)
    written = project.written_paths.items()
    others = {place: path for place, path in written if not project.keeps(path) and path not in storages.values()}
    for place in [place for place, path in others.items() if path.suffix in DATABASE_EXTENSIONS]:
        path = others.pop(place)
        message = f"{place}: each release would begin with an empty {project.name(path)}."
        lines = [f"{place} = {json.dumps(f'data/{path.name}')}", adding(project, "DIRECTORIES", [project.path("data")])]
        yield Finding("E112", message, f"Move it into a directory that outlives releases, in {project.file}:", lines)
    if others:
        message = f"{listing(others)}: files that the site writes there would be missing in the next release."
        hint = f'If the site only reads there, use "INCLUDE". To keep the files, add to {project.file}:'
        if project.is_cluster:
            hint = f"{_ONE_MACHINE_EACH} If all requests need these files, deploy to one machine. {hint}"
        yield Finding("E112", message, hint, [adding(project, "DIRECTORIES", others.values())])


def check_kept(project: Project) -> Iterator[Finding]:
    if kept := project.deploy.directories:
        limit = _ONE_MACHINE_EACH if project.is_cluster else _NO_BACKUP
        seeds = [it for it in project.files.shipped.values() if it.name[0] != "." and project.keeps(it)]
        if seeds:
            limit += f" A deploy does not update {listing(map(project.name, seeds))}."
        hint = "Store what must not be lost in the database or in object storage."
        hint += " Only the site's own views can serve these files, and not under STATIC_URL."
        if any(place.startswith("HUEY") for place in project.written_paths):
            hint += " For Huey's queue, use litefs_django.huey.DatabaseHuey."
        yield Finding("W103", f'LITEFS_DEPLOY["DIRECTORIES"] keeps {listing(kept)}. {limit}', hint)


def _as_lost_storage(project: Project, place: str, path: Path) -> Finding:
    message = f"{place} stores uploads in {project.name(path)!r} of the release. The next release would not have them."
    can_keep = project.root in path.parents and not project.directory.is_relative_to(path)
    keeping = adding(project, "DIRECTORIES", [path if can_keep else project.path("uploads")])
    on_disk = "keep them on the disk" if can_keep else "set the storage's location to 'uploads', and keep that"
    limit = f" {_ONE_MACHINE_EACH}" if project.is_cluster else ""
    if place != 'STORAGES["default"]':
        hint = f"Use object storage or {node_settings.STORAGE}, or {on_disk}.{limit}"
        return Finding("E101", message, f"{hint} For the disk, add to {project.file}:", [keeping])
    lines = list(_using_the_database(project))
    if not can_keep:
        message += " Existing uploads need a copy in a directory of their own,"
        message += " and `litefs_deploy manage litefs_files import`."
    elif path != project.path(project.loaded.values.get("MEDIA_ROOT") or ""):  # the deploy imports uploads from there
        lines.append(f"MEDIA_ROOT = os.path.abspath({json.dumps(project.name(path))})")
    hint = f'Store them in the database, or {on_disk} with "DIRECTORIES". For the database, add to {project.file}:'
    return Finding("E101", message, hint, lines)


def check_foreign_storages(project: Project, storages: Mapping[str, str]) -> Iterator[Finding]:
    """`storages` has the directories outside of the release."""
    for place, name in storages.items():
        message = f"{place} stores uploads in {name}, which litefs_deploy does not create, share or back up."
        hint = "Use another storage, or a disk that all machines share and that the user litefs-site can write to."
        if place == 'STORAGES["default"]':
            hint += f" For the database, add to {project.file}:"
            yield Finding("E124", message, hint, list(_using_the_database(project)))
        else:
            yield Finding("E124", message, hint)


def _using_the_database(project: Project) -> Iterator[str]:
    """Yield the lines that make the database the default storage."""
    values = project.loaded.values
    if "STORAGES" not in values:
        yield 'STORAGES = {"staticfiles": {"BACKEND": "django.contrib.staticfiles.storage.StaticFilesStorage"}}'
    yield f'STORAGES["default"] = {{"BACKEND": "{node_settings.STORAGE}"}}'
    if "litefs_django.files" not in values["INSTALLED_APPS"]:
        yield 'INSTALLED_APPS = [*INSTALLED_APPS, "litefs_django.files"]'
    if "SITE_URLCONF" not in values:
        yield 'SITE_URLCONF, ROOT_URLCONF = ROOT_URLCONF, "litefs_django.files.deployed_urls"'


def check_assets(project: Project, uncollected: Collection[str], missing: Mapping[str, str]) -> Iterator[Finding]:
    """`uncollected` are in the site's own STATIC_ROOT. `missing` has each asset that a visit lacks, with its page."""
    static_root = project.path(project.loaded.base.get("STATIC_ROOT") or "static")
    sources = project.static_directories  # E111 has the files there that only the release lacks
    names = {name for name in {*uncollected, *missing} if not any(os.path.isfile(it / name) for it in sources)}
    if collected := {name for name in names if os.path.isfile(static_root / name)}:
        name = project.name(static_root)
        message = f"Static files are only in {name!r}, where collectstatic does not look: {listing(collected)}."
        lines = [f'STATICFILES_DIRS = [*globals().get("STATICFILES_DIRS", []), {json.dumps(name)}]']
        if any(project.files.left_out(static_root)):
            lines.append(adding(project, "INCLUDE", [static_root]))
        hint = f"Collect them from there; they then win over the apps' files of the same name. Add to {project.file}:"
        yield Finding("E113", message, hint, lines)
    if unbuilt := [f"{name} (for {missing[name]})" for name in names.intersection(missing) - collected]:
        hint = "Build them before each deploy. "
        hint += f'If git ignores them, add their directory to "INCLUDE" in {project.file}.'
        yield Finding("E113", f"Static files are missing: {listing(unbuilt)}.", hint)
