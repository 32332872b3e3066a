"""Findings about the places in which the site writes. The release is read-only, and the next one replaces it."""

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from django.conf import global_settings
from django.utils.version import get_version_tuple

from litefs_django.conf.directories import has_only_data
from litefs_django.deploy import node_settings
from litefs_django.deploy.common.development_data import local_uploads
from litefs_django.deploy.common.fix import Fix, adding
from litefs_django.deploy.project.loading import LoadedSettings
from litefs_django.deploy.project.project import DATABASE_EXTENSIONS, SEARCH_INDEX, Project
from litefs_django.deploy.review.findings import Finding, listing

DATABASE_HUEY = "litefs_django.huey.DatabaseHuey"
_DEFAULT = 'STORAGES["default"]'  # also the default storage's key in the result of `disk_storages`
_SHARE_MEDIA_ROOT = (
    f"from {node_settings.__name__} import share_directories",
    "share_directories(globals(), media_root=True)",
)
_WRITABLE = ("/tmp", "/var/tmp", "/dev", "/proc")  # for the site's user on a new machine, besides its home
_NO_PATH = ("<", "cfg://", "ext://")  # an object, and the references of dictConfig()
_OLDEST_HUEY = (3, 5, 5)


def check_written(project: Project, storages: Mapping[str, Path]) -> Iterator[Finding]:
    """Find what the site would write into the release. `storages` has the directory of each storage in there."""
    for place, path in storages.items():
        if not project.keeps(path):
            yield _as_lost_storage(project, place, path)
    yield from _check_huey_file(project)
    databases = {place: path for _, place, path in project.named_paths() if path.suffix in DATABASE_EXTENSIONS}
    local = {}  # logs and caches
    shared = {}
    for place, path in project.written_paths.items():
        if project.keeps(path) or path in storages.values() or _is_of_huey(project, place):
            continue
        if place in databases:
            yield _as_lost_database(project, place, databases[place], path)
        elif project.is_local_data(place):
            local[place] = path
        else:
            shared[place] = path
    yield from _check_directories(project, local, shared, [*storages.values(), *databases.values()])


def _is_of_huey(project: Project, place: str) -> bool:
    return place.startswith("HUEY[") and huey_class(project.loaded).startswith(("huey.", DATABASE_HUEY))


def _check_directories(
    project: Project, local: Mapping[str, Path], shared: Mapping[str, Path], others: Iterable[Path]
) -> Iterator[Finding]:
    """Report directories that each machine keeps for itself, or shares. `others` are storages and SQLite files.

    The listed directories must not overlap. So one that has others in it, like DATA_DIR, stays read-only.
    """
    taken = [*project.kept, *others, *filter(None, [local_uploads()])]
    local = _without_parents(local, [*taken, *shared.values()])
    shared = _without_parents(shared, [*taken, *local.values()])
    yield from _check_log_files(project, listed=local)
    if shared:
        fix = Fix(shared_directories=_outermost(project, shared))
        yield _as_lost_files(project, shared, "To share the files and back them up", fix)
    if local:
        fix = Fix(directories=_outermost(project, local))
        yield _as_lost_files(project, local, "To let each machine keep its own", fix)


def _without_parents(paths: Mapping[str, Path], inner: Collection[Path]) -> dict[str, Path]:
    return {place: path for place, path in paths.items() if not any(it.is_relative_to(path) for it in inner)}


def _outermost(project: Project, paths: Mapping[str, Path]) -> list[str]:
    directories = set(paths.values())
    return sorted(project.name(path) for path in directories if directories.isdisjoint(path.parents))


def _as_lost_files(project: Project, paths: Mapping[str, Path], purpose: str, fix: Fix) -> Finding:
    message = f"{listing(paths)}: the site seems to write there, but the release is read-only."
    hint = f'If the site only reads there, use "INCLUDE". {purpose}, add to {project.file}:'
    return Finding.with_fix("E112", message, hint, fix)


def huey_class(loaded: LoadedSettings) -> str:
    """Return the class of Huey's queue; "" without Huey, or if the setting is an instance."""
    options = loaded.values.get("HUEY")
    if options is None:
        return "huey.RedisHuey" if loaded.has_app("huey.contrib.djhuey") else ""
    return str(options.get("huey_class", "huey.RedisHuey")) if isinstance(options, dict) else ""


def as_lost_queue(project: Project, code: str, message: str) -> Finding:
    """Return a finding whose fix moves Huey's queue into the database. That class ignores the other keys."""
    has_setting = "HUEY" in project.loaded.values
    line = f'HUEY["huey_class"] = "{DATABASE_HUEY}"' if has_setting else f'HUEY = {{"huey_class": "{DATABASE_HUEY}"}}'
    if _has_old_huey():
        hint = f"Keep it in the database. Install huey>=3.5.5, and add to {project.file}:"
        # With the line, the site stops and asks for the upgrade. A file fails anyway, but a local Redis works.
        return Finding(code, message, hint, [line], fix=Fix(settings=[line]) if code == "E112" else None)
    return Finding.with_fix(code, message, f"Keep it in the database. Add to {project.file}:", Fix(settings=[line]))


def _has_old_huey() -> bool:
    try:
        return get_version_tuple(version("huey")) < _OLDEST_HUEY
    except PackageNotFoundError:
        return True


def _check_huey_file(project: Project) -> Iterator[Finding]:
    message = "HUEY: the queue would be a file on one machine, and each release would begin without its tasks."
    value = project.loaded.values.get("HUEY")
    if value in ("<SqliteHuey>", "<FileHuey>") and not project.deploy.directories:  # an instance hides its file
        hint = f"Keep it in the database. With huey>=3.5.5, add to {project.file}, with your other options:"
        yield Finding("E112", message, hint, [f'HUEY = {{"huey_class": "{DATABASE_HUEY}"}}'])
    name = huey_class(project.loaded)
    if not isinstance(value, dict) or not name.startswith("huey.") or not name.endswith(("SqliteHuey", "FileHuey")):
        return
    options = {**value, **(value.get("connection") or {})}
    path = project.path(options.get("filename") or options.get("path") or "huey.db")
    is_provided = project.keeps(path) and not project.shares(path)  # SQLite cannot write in a shared directory
    if not options.get("immediate") and not is_provided and not path.is_relative_to(project.deploy.layout.STATE):
        yield as_lost_queue(project, "E112", message)


def _check_log_files(project: Project, listed: Collection[str]) -> Iterator[Finding]:
    """Find logs without a directory of their own, except at the `listed` places."""
    directory = "litefs_logs" if project.has_content(project.path("logs")) else "logs"
    for name, handler in (project.loaded.values.get("LOGGING") or {}).get("handlers", {}).items():
        place = f'LOGGING["handlers"][{json.dumps(name)}]["filename"]'
        filename = handler.get("filename")
        if not filename or filename.startswith(_NO_PATH) or place in listed:
            continue
        path = project.path(filename)
        if path.is_relative_to(project.root):
            is_writable = project.keeps(path)
        else:
            places = (*_WRITABLE, project.deploy.layout.STATE, Path.home())
            is_writable = any(path.is_relative_to(str(place)) for place in places)
        if not is_writable:
            line = f"{place} = {json.dumps(f'{directory}/{path.name}', ensure_ascii=False)}"
            fix = Fix(settings=[line], directories=[] if project.keeps(project.path(directory)) else [directory])
            shown = project.name(path) if path.is_relative_to(project.root) else path
            message = f"{place}: the site cannot write to {shown} on the machines, and so does not start."
            yield Finding.with_fix("E112", message, f"Give the log a directory. Add to {project.file}:", fix)


def _as_lost_database(project: Project, place: str, path: Path, written: Path) -> Finding:
    """Return the finding for an SQLite file. `written` is its directory if the release has nothing else there."""
    message = f"{place}: the site seems to write to {project.name(path)}, but the release is read-only."
    if project.is_cluster:
        hint = (
            "Keep this data in a database of DATABASES, or in a service that all machines reach. If each machine "
            'may have different data, give the file a directory of its own, and list that in "DIRECTORIES".'
        )
        return Finding("E112", message, hint)
    hint = f"Keep it in a directory that outlives releases. Add to {project.file}:"
    if written != path:
        return Finding.with_fix("E112", message, hint, Fix(directories=[project.name(written)]))
    # The file lies among the code, so the owner has to move it.
    is_url = any(found == place and text.startswith("sqlite:///") for _, found, text in project.loaded.texts())
    value = f"sqlite:///data/{path.name}" if is_url else f"data/{path.name}"
    return Finding("E112", message, hint, [f"{place} = {json.dumps(value)}", adding("DIRECTORIES", ["data"])])


def _as_lost_storage(project: Project, place: str, path: Path) -> Finding:
    """Return the finding for a storage in the release. Its fix keeps the storage, and so each of its URLs."""
    message = f"{place} stores uploads in {project.name(path)!r} of the release, which is read-only."
    if project.root in path.parents and has_only_data(path, project.directory):
        fix = Fix(shared_directories=[project.name(path)])
        if place == _DEFAULT and path == project.path(project.loaded.values.get("MEDIA_ROOT") or ""):
            fix = Fix(settings=_SHARE_MEDIA_ROOT)
        return Finding.with_fix("E101", message, f"Let the machines share this directory. Add to {project.file}:", fix)
    hint = f"Move its files to 'uploads', set the storage's location to that directory, and add to {project.file}:"
    return Finding("E101", message, hint, [adding("SHARED_DIRECTORIES", ["uploads"])])


def check_foreign(project: Project, storages: Mapping[str, str]) -> Iterator[Finding]:
    """Report the search indexes outside of the release, and each of the `storages`, which are there (E124)."""
    mount = (
        f"Mount a disk there that all machines share and that the user {project.deploy.layout.USER} can write to. Or "
    )
    move = 'set its location to a directory of the project, and list that in "SHARED_DIRECTORIES".'
    for place, name in storages.items():
        message = f"{place} stores uploads in {name}, which litefs_deploy does not create, share or back up."
        if place == _DEFAULT:
            lines = ['MEDIA_ROOT = os.path.abspath("media")', *_SHARE_MEDIA_ROOT]
            if "STORAGES" in project.loaded.values:
                lines.insert(1, f"{_DEFAULT} = {json.dumps(global_settings.STORAGES['default'])}")
            yield Finding("E124", message, f"{mount}use a shared directory. For that, add to {project.file}:", lines)
        else:
            yield Finding("E124", message, f"{mount}{move}")
    for _, place, text in project.loaded.texts():
        if SEARCH_INDEX.fullmatch(place) and os.path.isabs(text) and not Path(text).is_relative_to(project.root):
            message = f"{place} keeps a search index in {text}, which litefs_deploy does not create, share or back up."
            yield Finding("E124", message, f"{mount}{move}")
