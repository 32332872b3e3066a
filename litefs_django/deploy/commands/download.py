"""Copies the site's databases and files to this computer."""

import filecmp
import os
import shutil
import tarfile
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path, PurePosixPath
from typing import IO

from django.template.defaultfilters import pluralize

from litefs_django.deploy.common.development_data import local_databases, local_uploads
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.packing.requirements import find_requirements


def download(cluster: Cluster, console: Console, target: Path) -> None:
    """Download all data into the new directory `target`, which appears only once all has arrived."""
    if os.path.lexists(target):
        raise DeployError(f"`litefs_deploy download {target}`: this path already exists. Name a new directory.")
    if not target.absolute().parent.is_dir():
        raise DeployError(f"`litefs_deploy download {target}`: the directory {target.parent} does not exist.")
    with tempfile.TemporaryDirectory(prefix=".download-", dir=target.absolute().parent) as name:
        _fetch(cluster, console, Path(name, "files"))
        Path(name, "files").rename(target)
    console.note(f"{target} has {', '.join(sorted(path.name for path in target.iterdir()))}.")


def download_for_development(cluster: Cluster, console: Console, project: Path) -> None:
    """Replace this computer's databases, and add the site's files. What differs stays under another name."""
    databases = local_databases()
    uploads = local_uploads()
    root = find_requirements(project).root
    if not databases:
        raise DeployError("These settings have no SQLite file to replace. Use `litefs_deploy download DIRECTORY`.")
    present = [str(path) for path in databases.values() if os.path.lexists(path)]
    if present:
        console.confirm(f"Replace {' and '.join(present)} with the site's data, and keep a copy")
    label = f"before-{datetime.now().astimezone():%Y%m%d-%H%M%S}"
    with tempfile.TemporaryDirectory(prefix=".download-", dir=project) as name:
        files = Path(name, "files")
        names = _fetch(cluster, console, files)
        _replace_databases(console, files, names, label)
        _merge(console, files / "media", uploads, label)
        # Only the directories that this computer names: the site's user can put anything beside them.
        for directory in (*cluster.deploy.directories, *cluster.deploy.shared_directories):
            target = project / directory
            _merge(console, files / "directories" / os.path.relpath(target, root), target, label)


def _replace_databases(console: Console, files: Path, names: Mapping[str, str], label: str) -> None:
    databases = local_databases()
    for alias in sorted(names.keys() & databases.keys()):
        kept = _put(files / names[alias], databases[alias], label, SQLITE_SUFFIXES)
        message = f"Wrote {databases[alias]}."
        if kept:
            message += f" The old one is {kept.name}."
        console.note(message)
    unknown = ", ".join(sorted(path.name for path in files.iterdir() if path.is_file()))
    if unknown:
        console.note(f"Warning: these settings lack {unknown}. For all data, use `litefs_deploy download DIRECTORY`.")


def _merge(console: Console, source: Path, target: Path | None, label: str) -> None:
    """Move the files below `source` into `target`. A different file of the same name gets `label` in its name."""
    paths = [path for path in source.rglob("*") if path.is_symlink() or path.is_file()]
    if not paths:
        return
    if target is None:
        console.note("Warning: the uploads were left out, because these settings have no MEDIA_ROOT.")
        return
    differing = 0
    # First, because each link that is moved changes the meaning of others.
    outer = {path for path in paths if not _is_inside(path, source)}
    for path in list(paths):
        place = target / path.relative_to(source)
        if path in outer or not _is_inside(place.parent, target):
            console.note(f"Warning: {str(place)!r} was left out, because a link leads out of {target}.")
            paths.remove(path)
        elif _put(path, place, label):
            differing += 1
    message = f"Wrote {len(paths)} file{pluralize(len(paths))} below {target}."
    if differing:
        message += f" {differing} had other content, which is kept with {label} in their names."
    console.note(message)


def _is_inside(path: Path, directory: Path) -> bool:
    return Path(os.path.realpath(path)).is_relative_to(os.path.realpath(directory))


def _fetch(cluster: Cluster, console: Console, directory: Path) -> Mapping[str, str]:
    """Download all data into `directory`. Return the file name of each database, by alias."""
    machine = cluster.primary or next((node for node in cluster.running if not node.is_witness), None)
    if machine is None:
        raise DeployError(
            "`litefs_deploy download` needs a running node with data. Start one with `litefs_deploy restart NODE`."
        )
    if machine is not cluster.primary:
        console.note(f"Warning: there is no primary, and {machine.name} may lack the last writes.")
    if unfinished := cluster.unfinished:
        console.note(f"Warning: {unfinished.message} The download has the data as it is now.")
    with console.step(f"Copying the data on {machine.name}"):
        names: Mapping[str, str] = machine.task(machine.facts.current, "copy_all")
    with console.step("Downloading"), tempfile.TemporaryFile(dir=directory.parent) as archive:
        machine.download(archive, "send_copies", machine.facts.current)
        directory.mkdir(mode=0o700)
        for warning in _extract(archive, directory):
            console.note(f"Warning: {warning}")
    # The site's code has reported the names, so they could be any paths of this computer.
    missing = set(names.values()) - {path.name for path in directory.iterdir() if path.is_file()}
    if missing:
        raise DeployError(f"The download lacks the database {min(missing)!r}. Run the command again.")
    return names


def _extract(archive: IO[bytes], directory: Path) -> list[str]:
    """Extract the archive, and return warnings.

    The site's user has made the archive, so this writes only files and harmless links, and only below `directory`.
    """
    renamed: list[Path] = []
    links: dict[PurePosixPath, str] = {}
    archive.seek(0)
    try:
        with tarfile.open(fileobj=archive, mode="r|") as tar:
            for entry in tar:
                path = PurePosixPath(entry.name)
                if path.is_absolute() or ".." in path.parts:
                    continue
                if entry.issym():
                    links[path] = entry.linkname
                if not entry.isfile():
                    continue
                target = directory / path
                content = tar.extractfile(entry)
                assert content is not None
                target.parent.mkdir(parents=True, exist_ok=True)
                if os.path.lexists(target):  # this computer ignores the case of names
                    target = target.with_stem(f"{target.stem}.duplicate-{len(renamed) + 1}")
                    renamed.append(target)
                with target.open("xb") as file:
                    shutil.copyfileobj(content, file)
    except tarfile.TarError as error:
        raise DeployError(f"The download is incomplete ({error}). Run the command again.") from error
    warnings = [f"this computer ignores the case of names, so one file is now {path.name!r}." for path in renamed]
    # Last, so that no file is written through a link.
    left_out = _make_links(links, directory)
    return warnings + [f"the link {str(path)!r} to {links[path]!r} was left out." for path in left_out]


def _make_links(links: Mapping[PurePosixPath, str], directory: Path) -> list[PurePosixPath]:
    """Create the links that stay in their top directory, such as "media". Return the others."""
    made = set()
    for path, target in links.items():
        link = directory / path
        has_plain_parent = Path(os.path.realpath(link.parent)) == directory.resolve() / path.parent
        if len(path.parts) > 1 and has_plain_parent:
            with suppress(OSError):  # the name is taken, or Windows allows this user no links
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(target)
                made.add(path)
    # Only all links together show where each one leads.
    while outer := {path for path in made if not _is_inside(directory / path, directory / path.parts[0])}:
        for path in outer:
            (directory / path).unlink()
        made -= outer
    return [path for path in links if path not in made]


def _is_same(first: Path, second: Path) -> bool:
    if first.is_symlink() or second.is_symlink():
        return first.is_symlink() and second.is_symlink() and first.readlink() == second.readlink()
    return filecmp.cmp(first, second, shallow=False)


def _put(source: Path, target: Path, label: str, suffixes: tuple[str, ...] = ()) -> Path | None:
    """Move a file to `target`. Return the new name of a different file that was there, which includes `label`.

    For a database, `suffixes` are those of its journals. It is always kept, together with them.
    """
    kept = None
    target.parent.mkdir(parents=True, exist_ok=True)
    if os.path.lexists(target) and (suffixes or not _is_same(source, target)):
        kept = target.with_name(f"{target.stem}.{label}{target.suffix}")
        if os.path.lexists(kept):
            raise DeployError(
                f"These settings use {target} for two of the site's files. Your own file is now {kept.name}. "
                "For all data, use `litefs_deploy download DIRECTORY`."
            )
        os.rename(target, kept)
    # A journal must go even if its database is missing. SQLite would apply it to the new one.
    new_name = kept or f"{target}.{label}"
    for suffix in suffixes:
        if os.path.lexists(f"{target}{suffix}"):
            os.rename(f"{target}{suffix}", f"{new_name}{suffix}")
    if source.is_symlink():
        target.unlink(missing_ok=True)  # shutil.move() would put it into the directory that the same link leads to
    shutil.move(source, target)
    return kept
