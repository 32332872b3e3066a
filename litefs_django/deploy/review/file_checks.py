"""Findings about the files that a release lacks, and about those that the site writes."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path

from django.apps import apps
from django.conf import global_settings

from litefs_django._litefs.config.directories import has_only_data
from litefs_django.deploy import node_settings
from litefs_django.deploy.common.development_data import local_uploads
from litefs_django.deploy.common.fix import Fix
from litefs_django.deploy.errors import DeployError, SettingsMistake
from litefs_django.deploy.on_machine.site_files.unshared import adding_line
from litefs_django.deploy.project.project import DATABASE_EXTENSIONS, Project
from litefs_django.deploy.review.findings import Finding, listing

_DEFAULT = 'STORAGES["default"]'  # also the default storage's key in the result of `disk_storages`
_ONE_MACHINE_EACH = (
    "Each machine has its own files, so a file that one writes is missing on the others, and no backup has it."
)
_NO_BACKUP = "No backup has these files: they are lost with the machine."
_SHARE_MEDIA_ROOT = (
    f"from {node_settings.__name__} import share_directories",
    "share_directories(globals(), media_root=True)",
)
_MAX_SINGLE_FILES = 3  # for more files, a hint names their directory
_Needed = tuple[Path, Path]  # a file that is left out although Django would load it, and an entry for INCLUDE


def adding(project: Project, key: str, paths: Iterable[Path]) -> str:
    """Return the line that adds paths to a list in LITEFS_DEPLOY."""
    names = {project.name(path) for path in paths}
    if key in project.loaded.values["LITEFS_DEPLOY"]:
        return f'LITEFS_DEPLOY["{key}"] += {json.dumps(sorted(names), ensure_ascii=False)}'
    return adding_line(key, names)


def check_directories(project: Project) -> None:
    """Raise DeployError if a directory cannot be kept or shared as the settings ask."""
    listed = [("DIRECTORIES", name) for name in project.deploy.directories]
    listed += [("SHARED_DIRECTORIES", name) for name in project.deploy.shared_directories]
    for key, name in listed:
        path = project.path(name)
        modules = (file for file in project.files.shipped.values() if file.suffix == ".py")
        has_code = project.directory.is_relative_to(path) or any(path in module.parents for module in modules)
        if project.root not in path.parents or has_code or os.path.isfile(path):
            raise DeployError(
                f'LITEFS_DEPLOY["{key}"]: {name!r} is not valid. Name a directory in {project.root} that '
                "contains no code."
            )
        if key == "DIRECTORIES" and project.shares(path):
            raise DeployError(
                f'LITEFS_DEPLOY["DIRECTORIES"]: {name!r} is in a directory that all machines share. Remove the '
                "entry: the deploy then shares the files that the machines have there."
            )
    media = project.shared.get(node_settings.MEDIA)
    if media is not None and (project.root not in media.parents or not has_only_data(media, project.directory)):
        raise SettingsMistake(
            f"MEDIA_ROOT is {media}, but the machines share only a directory in {project.root} that contains no "
            f'code. Add to {project.file}:\n\t    MEDIA_ROOT = os.path.abspath("media")'
        )


def check_left_out(project: Project) -> Iterator[Finding]:
    """Compare the release's files with INCLUDE, with git, and with what Django would load."""
    include = project.deploy.include
    if lacking := [entry for entry in include if not project.matches(entry)]:
        message = f'LITEFS_DEPLOY["INCLUDE"]: this computer has no {listing(lacking)}.'
        yield Finding("E102", message, f"Build or copy these files, or remove the entries from {project.file}.")
    if outside := [entry for entry in include if not project.path(entry).is_relative_to(project.root)]:
        message = f'LITEFS_DEPLOY["INCLUDE"]: the release lacks {listing(outside)}, which is not in {project.root}.'
        yield Finding("E102", message, f"Link to it from there, and name the link in {project.file}.")
    needed = dict(chain(_needed_assets(project), _needed_code(project), _needed_by_settings(project)))
    if needed:
        message = f"The site seems to need files that the release leaves out: {listing(map(project.name, needed))}."
        hint = f"Remove them from .gitignore, or add to {project.file}:"
        yield Finding("E111", message, hint, [adding(project, "INCLUDE", needed.values())])
    yield from _check_tracked(project, project.files.tracked.difference(needed))


def _check_tracked(project: Project, paths: Iterable[Path]) -> Iterator[Finding]:
    uploads = local_uploads()
    visible = (path for path in paths if not path.name.startswith(".") and ".envs" not in path.parts)
    if tracked := [path for path in visible if any(project.files.left_out(path))]:
        message = f"The release leaves out files that git tracks: {listing(map(project.name, tracked))}."
        if any(uploads in path.parents for path in tracked):
            message += " Uploads reach the machines only with --copy-data."
        yield Finding("W101", message, f'If the code opens them, add them to "INCLUDE" in {project.file}.')


def _needed_assets(project: Project) -> Iterator[_Needed]:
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
    for directory in project.locale_directories:
        yield from ((path, directory / "**/*.mo") for path in project.files.left_out(directory) if path.suffix == ".mo")
    for path in chain.from_iterable(map(project.files.left_out, project.app_directories)):
        if path.suffix == ".py" and "settings" not in project.name(path) and str(path) not in project.loaded.files:
            yield path, path.parent if path.parent.name == "migrations" else path


def _needed_by_settings(project: Project) -> Iterator[_Needed]:
    for name, place, path in project.named_paths():
        is_data = place in project.written_paths or name in ("LOGGING", "DATABASES") or path.suffix in (".log", ".env")
        if os.path.isfile(path) and not is_data and str(path) not in project.loaded.files:
            yield from ((file, file) for file in project.files.left_out(path))


def check_written(project: Project, storages: Mapping[str, Path]) -> Iterator[Finding]:
    """Find what the site writes into the release, and so loses with it. `storages` has each storage's directory."""
    for place, path in storages.items():
        if not project.keeps(path):
            yield _as_lost_storage(project, place, path)
    databases = {place: path for _, place, path in project.named_paths() if path.suffix in DATABASE_EXTENSIONS}
    local = {}  # logs and caches
    shared = {}
    for place, path in project.written_paths.items():
        if project.keeps(path) or path in storages.values():
            continue
        if place.startswith("HUEY["):
            yield _as_lost_queue(project, place)
        elif place in databases:
            yield _as_lost_database(project, place, databases[place], path)
        elif project.is_local_data(place):
            local[place] = path
        else:
            shared[place] = path
    if shared:
        yield _as_lost_files(project, shared, "SHARED_DIRECTORIES", "To share the files and back them up")
    if local:
        yield _as_lost_files(project, local, "DIRECTORIES", "To let each machine keep its own")


def _as_lost_queue(project: Project, place: str) -> Finding:
    message = f"{place}: Huey's queue would be on one machine only, and each release would begin without its tasks."
    lines = ['HUEY["huey_class"] = "litefs_django.huey.DatabaseHuey"', f"del {place}"]
    hint = f"Keep it in the database. With huey>=3.5.5, add to {project.file}:"
    return Finding.with_fix("E112", message, hint, Fix(settings=lines))


def _as_lost_database(project: Project, place: str, path: Path, written: Path) -> Finding:
    """Return the finding for an SQLite file. `written` is its directory if the release has nothing else there."""
    message = f"{place}: each release would begin with an empty {project.name(path)}."
    if project.is_cluster:
        hint = (
            "Keep this data in a database of DATABASES, or in a service that all machines reach. If each machine "
            'may have different data, give the file a directory of its own, and list that in "DIRECTORIES".'
        )
        return Finding("E112", message, hint)
    lines = []
    if written == path:  # the file lies among the code, so it has to move
        written = project.path("data")
        is_url = any(found == place and text.startswith("sqlite:///") for _, found, text in project.loaded.texts())
        value = f"sqlite:///data/{path.name}" if is_url else f"data/{path.name}"
        lines.append(f"{place} = {json.dumps(value)}")
    lines.append(adding(project, "DIRECTORIES", [written]))
    return Finding("E112", message, f"Keep it in a directory that outlives releases. Add to {project.file}:", lines)


def _as_lost_files(project: Project, paths: Mapping[str, Path], key: str, purpose: str) -> Finding:
    message = f"{listing(paths)}: files that the site writes there would be missing in the next release."
    hint = f'If the site only reads there, use "INCLUDE". {purpose}, add to {project.file}:'
    names = sorted(set(map(project.name, paths.values())))
    fix = Fix(directories=names) if key == "DIRECTORIES" else Fix(shared_directories=names)
    return Finding.with_fix("E112", message, hint, fix)


def check_kept(project: Project) -> Iterator[Finding]:
    """Warn that the files in DIRECTORIES are neither shared nor backed up."""
    if kept := project.deploy.directories:
        limit = _ONE_MACHINE_EACH if project.is_cluster else _NO_BACKUP
        visible = [path for path in project.files.shipped.values() if not path.name.startswith(".")]
        if seeds := [path for path in visible if project.keeps(path) and not project.shares(path)]:
            limit += f" A deploy does not update {listing(map(project.name, seeds))}."
        hint = 'List a directory whose files must not be lost in "SHARED_DIRECTORIES" instead, unless SQLite uses it.'
        hint += " Only the site's own views can serve these files, and not under STATIC_URL."
        if any(place.startswith("HUEY") for place in project.written_paths):
            hint += " For Huey's queue, use litefs_django.huey.DatabaseHuey."
        yield Finding("W103", f'LITEFS_DEPLOY["DIRECTORIES"] keeps {listing(kept)}. {limit}', hint)


def _as_lost_storage(project: Project, place: str, path: Path) -> Finding:
    """Return the finding for a storage in the release. Its fix keeps the storage, and so each of its URLs."""
    message = f"{place} stores uploads in {project.name(path)!r} of the release. The next release would not have them."
    can_share = project.root in path.parents and has_only_data(path, project.directory)
    if can_share:
        fix = Fix(shared_directories=[project.name(path)])
        if place == _DEFAULT and path == project.path(project.loaded.values.get("MEDIA_ROOT") or ""):
            fix = Fix(settings=_SHARE_MEDIA_ROOT)
        return Finding.with_fix("E101", message, f"Let the machines share this directory. Add to {project.file}:", fix)
    lines = [adding(project, "SHARED_DIRECTORIES", [project.path("uploads")])]
    hint = f"Move its files to 'uploads', set the storage's location to that directory, and add to {project.file}:"
    return Finding("E101", message, hint, lines)


def check_foreign_storages(project: Project, storages: Mapping[str, str]) -> Iterator[Finding]:
    """Report each of the `storages`, whose directories are outside of the release."""
    for place, name in storages.items():
        message = f"{place} stores uploads in {name}, which litefs_deploy does not create, share or back up."
        hint = "Mount a disk there that all machines share and that the user litefs-site can write to. Or "
        if place == _DEFAULT:
            lines = ['MEDIA_ROOT = os.path.abspath("media")', *_SHARE_MEDIA_ROOT]
            if "STORAGES" in project.loaded.values:
                lines.insert(1, f"{_DEFAULT} = {json.dumps(global_settings.STORAGES['default'])}")
            yield Finding("E124", message, f"{hint}use a shared directory. For that, add to {project.file}:", lines)
        else:
            hint += 'set its location to a directory of the project, and list that in "SHARED_DIRECTORIES".'
            yield Finding("E124", message, hint)


def check_assets(project: Project, uncollected: Collection[str], missing: Mapping[str, str]) -> Iterator[Finding]:
    """Find static files that the machines would lack.

    `uncollected` are in the site's own STATIC_ROOT. `missing` has each asset that a visit lacks, with its page.
    """
    static_root = project.path(project.loaded.base.get("STATIC_ROOT") or "static")
    sources = project.static_directories  # E111 has the files there that only the release lacks
    names = {name for name in {*uncollected, *missing} if not any(os.path.isfile(source / name) for source in sources)}
    if collected := {name for name in names if os.path.isfile(static_root / name)}:
        yield _as_uncollected(project, static_root, collected, is_needed=not collected.isdisjoint(missing))
    if unbuilt := [f"{name} (for {missing[name]})" for name in names.intersection(missing) - collected]:
        hint = "Build them before each deploy. "
        hint += f'If git ignores them, add their directory to "INCLUDE" in {project.file}.'
        yield Finding("E113", f"Static files are missing: {listing(unbuilt)}.", hint)


def _as_uncollected(project: Project, static_root: Path, names: Iterable[str], *, is_needed: bool) -> Finding:
    """Return the finding for files that are only in `static_root`. With `is_needed`, a page asks for one of them."""
    name = project.name(static_root)
    message = f"Static files are only in {name!r}, where collectstatic does not look: {listing(names)}."
    # As an entry of STATICFILES_DIRS, the directory would replace the apps' files with its old copies.
    if copy := _find_collected_copy(static_root):
        hint = (
            f"{name!r} also has old output of collectstatic, such as {copy}. Move the files that the site needs into "
            "an app's static/ or a directory in STATICFILES_DIRS, and delete the rest."
        )
        # The files may be those of an app that the site no longer has.
        return Finding("E113" if is_needed else "W132", message, hint)
    lines = [f'STATICFILES_DIRS = [*globals().get("STATICFILES_DIRS", []), {json.dumps(name)}]']
    if any(project.files.left_out(static_root)):
        lines.append(adding(project, "INCLUDE", [static_root]))
    return Finding("E113", message, f"To collect them from there, add to {project.file}:", lines)


def _find_collected_copy(static_root: Path) -> str:
    """Return the name of a file in `static_root` that an app has, too; "" if there is none."""
    sources = {Path(app.path, "static") for app in apps.get_app_configs()} - {static_root}
    for path in sorted(static_root.rglob("[!.]*")):
        name = path.relative_to(static_root).as_posix()
        if any(os.path.isfile(source / name) for source in sources):
            return name
    return ""
