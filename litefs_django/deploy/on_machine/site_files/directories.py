"""Makes the listed directories outlive releases: their files are in a *kept* directory, to which each release links.

A file gets its new place before it loses the old one, so each step can run again.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.moving import (
    SQLITE_SUFFIXES,
    differ,
    exchange,
    is_plain,
    place,
    real_directory,
)
from litefs_django.deploy.on_machine.site_files.places import InstalledRelease, Places, files_in, store
from litefs_django.deploy.on_machine.site_files.unshared import below_static


def link(places: Places, release: InstalledRelease, directories: Iterable[str]) -> None:
    """Replace these directories of a new release by links. Of several files with one name, the first one stays."""
    for directory in directories:
        kept = places.kept / directory
        _create(kept, None if places.current.is_read_only else places.current.site / directory)
        _move_in(places, directory, places.left_behind(release, f"site/{directory}"))
        own = release.site / directory
        _copy_directories(own, kept.resolve())
        for relative_name, path in files_in(own):
            if not release.is_kept_link(path):
                place(path, kept.resolve() / relative_name)
        _replace_by_link(own, kept)


def link_shared(places: Places, release: InstalledRelease) -> None:
    """Link the shared directories of a new release. Those below STATIC_ROOT get a second link there."""
    link(places, release, release.manifest.shared.values())
    for name, directory in release.manifest.shared.items():
        for below in below_static([name]):
            kept = places.kept / directory
            # The site's cache may remember that the running release has written these files.
            for relative, path in files_in(places.current.path / "static" / below):
                place(path, kept.resolve() / relative)
            own = release.path / "static" / below
            for relative, path in files_in(own):
                if not place(path, kept.resolve() / relative):
                    raise SystemExit(
                        f"BUILD has created {name}/{relative}, but a deploy replaces no file in a shared directory. "
                        f'Remove {name!r} from LITEFS_DEPLOY["SHARED_DIRECTORIES"], or let BUILD write elsewhere.'
                    )
            _replace_by_link(own, kept)


def take_over(places: Places, release: InstalledRelease) -> None:
    """Move those listed directories of the current release that `link` could not swap. The site must be stopped."""
    current = places.current
    if not current.may_have_run or current.is_read_only:
        return
    for directory in release.manifest.listed:
        own = current.site / directory
        files = [(f"{directory}/{name}", path) for name, path in files_in(own) if not current.is_kept_link(path)]
        _copy_directories(own, (places.kept / directory).resolve())
        _place_in_front(places, files, "before-upgrade", since=release.arrival)
        _replace_by_link(own, places.kept / directory)
        # An interrupted deploy of an earlier version may have set further files aside.
        _move_in(places, directory, ((current.path.name, *file) for file in current.written(f"site/{directory}")))


def receive(places: Places, source: Path) -> None:
    """Add the files of --copy-data."""
    _copy_directories(source, places.kept)
    _place_in_front(places, list(files_in(source)), "before-copy-data", since=places.first_arrival())


def _move_in(places: Places, directory: str, files: Iterable[tuple[str, str, Path]]) -> None:
    """Move files into a kept directory, given their release, name and path. They replace none."""
    kept = (places.kept / directory).resolve()
    for id, name, path in files:
        is_placed = place(path, kept / Path(name).relative_to(Path("site", directory)))
        if not is_placed:
            store(path, places.conflicts / id, name)
        path.parent.chmod(0o700)
        path.unlink()


def _place_in_front(places: Places, files: list[tuple[str, Path]], label: str, *, since: int) -> None:
    """Put the files into the kept directories, and move others out of their way.

    One that was changed after `since` is from BUILD or the trial, and not worth a warning.
    """
    targets = {name: real_directory(places.kept, Path(name).parent) / path.name for name, path in files}
    for name, path in files:
        if is_plain(targets[name].parent) and differ(path, targets[name]):
            for suffix in (*SQLITE_SUFFIXES, ""):  # a journal goes before its database
                other = Path(f"{targets[name]}{suffix}")
                if other.is_file():
                    aside = places.built if other.stat().st_mtime_ns >= since else places.conflicts
                    store(other, aside / label, f"site/{name}{suffix}")
                    other.unlink()
    for name, path in files:
        if not place(path, targets[name]):
            store(path, places.conflicts / label, f"site/{name}")


def _create(kept: Path, in_use: Path | None) -> None:
    """Create a kept directory. If possible, swap the running site's directory for a link, which it cannot notice."""
    kept.parent.mkdir(parents=True, exist_ok=True)
    if not os.path.lexists(kept):
        # This link leads to itself. After the exchange, it stands in the release and leads to the directory.
        kept.symlink_to(kept)
    is_new = kept.is_symlink() and kept.readlink() == kept
    if not is_new:
        return
    if in_use and is_plain(in_use) and in_use.is_dir():
        is_exchanged = exchange(in_use, kept)
        if is_exchanged:
            return
    kept.unlink()
    kept.mkdir()


def _replace_by_link(own: Path, kept: Path) -> None:
    if not is_plain(own):  # it leads into a kept directory already
        return
    for directory, _, _ in os.walk(own):
        os.chmod(directory, 0o700)
    if own.is_dir():
        shutil.rmtree(own)
    # In this release, a file may have the name of the directory, or of a parent.
    with suppress(FileExistsError, NotADirectoryError):
        own.parent.mkdir(parents=True, exist_ok=True)
        own.symlink_to(kept)


def _copy_directories(source: Path, target: Path) -> None:
    """Create the directories of `source` in `target`, wherever their names are free."""
    if not is_plain(source):
        return
    for directory, _, _ in os.walk(source):
        relative = Path(directory).relative_to(source)
        parent = real_directory(target, relative.parent)
        if is_plain(parent):
            with suppress(FileExistsError, NotADirectoryError):
                (parent / relative.name).mkdir()
