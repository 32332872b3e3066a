"""Makes directories outlive releases: moves their files to a *kept* directory, and links each release to that.

The site keeps running and writing meanwhile. So a file gets its new place before it loses the old one, and each step
can run again (DESIGN.md, "Rules").
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.moving import (
    SQLITE_SUFFIXES,
    differ,
    exchange,
    is_plain,
    is_same_file,
    open_files,
    place,
    real_directory,
    remove_empty_directories,
)
from litefs_django.deploy.on_machine.site_files.places import ASIDE, InstalledRelease, Places, files_in, store
from litefs_django.deploy.on_machine.site_files.unshared import below_static


def link(places: Places, release: InstalledRelease, directories: Iterable[str]) -> None:
    """Replace these directories by links, in all releases. Of several files with one name, the first merged wins."""
    for directory in directories:
        _create(places.kept / directory, places.current.site / directory)
        for installed in (places.current, *places.other_releases()):
            if installed.may_have_run:
                _merge(places, installed, directory)
        for rescued in places.rescued_releases():
            _merge_rescued(places, rescued, directory)
        if not release.may_have_run:
            _merge(places, release, directory)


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
            if is_plain(own):
                shutil.rmtree(own, ignore_errors=True)
                own.parent.mkdir(parents=True, exist_ok=True)
                own.symlink_to(kept)


def _merge_rescued(places: Places, rescued: Path, directory: str) -> None:
    """Move the files that a removed release had in this directory to the kept one."""
    kept = (places.kept / directory).resolve()
    for name, path in files_in(rescued, f"site/{directory}"):
        relative = path.relative_to(rescued / "site" / directory)
        _place_or_store(path, kept / relative, places.conflicts / rescued.name, name)
        path.unlink()


def _place_or_store(path: Path, target: Path, conflicts: Path, name: str) -> None:
    """Give a file a second place: `target`, or `name` in `conflicts` if another file is in the way."""
    is_placed = place(path, target)
    if not is_placed:
        store(path, conflicts, name)


def _create(kept: Path, in_use: Path) -> None:
    """Create a kept directory. If possible, swap the running site's directory for a link, which it cannot notice."""
    kept.parent.mkdir(parents=True, exist_ok=True)
    if not os.path.lexists(kept):
        # This link leads to itself. After the exchange, it stands in the release and leads to the directory.
        kept.symlink_to(kept)
    is_new = kept.is_symlink() and kept.readlink() == kept
    if not is_new:
        return
    if is_plain(in_use) and in_use.is_dir():
        is_exchanged = exchange(in_use, kept)
        if is_exchanged:
            return
    kept.unlink()
    kept.mkdir()


def _merge(places: Places, release: InstalledRelease, directory: str) -> None:
    """Move the files of a release's directory to the kept one, and leave a link."""
    own = release.site / directory
    kept = places.kept / directory
    # The owner may have moved the kept directory to another disk.
    target = kept.resolve()
    if is_plain(own) and own.is_dir():
        _copy_directories(own, target)
        for name, path in files_in(own):
            # The site is running, and may delete the file at any time.
            with suppress(FileNotFoundError):
                if not release.is_kept_link(f"site/{directory}/{name}", path):
                    place(path, target / name)
        # Swap the directory for a link. `_drain` then takes what the site has written since the loop above.
        aside = Path(tempfile.mkdtemp(prefix=ASIDE, dir=release.site), directory)
        aside.parent.mkdir(parents=True, exist_ok=True)
        aside.symlink_to(kept)
        is_exchanged = exchange(own, aside)
        if not is_exchanged:
            aside.unlink()
            own.rename(aside)
    if is_plain(own):
        # In this release, a file may have the name of the directory, or of a parent.
        with suppress(FileExistsError, NotADirectoryError):
            own.parent.mkdir(parents=True, exist_ok=True)
            own.symlink_to(kept)
    # This includes what an interrupted deploy has set aside.
    for aside in list(release.site.glob(f"{ASIDE}*")):
        _drain(places, release, aside, directory)


def _drain(places: Places, release: InstalledRelease, aside: Path, directory: str) -> None:
    """Empty a directory that a link has replaced. The site may have written there until then."""
    in_use = open_files()
    kept = (places.kept / directory).resolve()
    for relative, path in files_in(aside / directory):
        name = f"site/{directory}/{relative}"
        target = kept / relative
        if str(path) in in_use:
            is_placed = place(path, target)
            # An open file stays unless it has got a hard link. A copy would lack later writes.
            if not is_placed or not is_same_file(path, target):
                continue
        if release.is_written(name, path):
            _place_or_store(path, target, places.conflicts / release.path.name, name)
        path.parent.chmod(0o700)
        path.unlink()
    remove_empty_directories(aside)


def _copy_directories(source: Path, target: Path) -> None:
    """Create the directories of `source` in `target`, wherever their names are free."""
    for directory, _, _ in os.walk(source):
        relative = Path(directory).relative_to(source)
        parent = real_directory(target, relative.parent)
        if is_plain(parent):
            with suppress(FileExistsError, NotADirectoryError):
                (parent / relative.name).mkdir()


def receive(places: Places, source: Path) -> None:
    """Add the files of --copy-data. They displace those that BUILD or the trial have created."""
    _copy_directories(source, places.kept)
    for name, path in files_in(source):
        target = real_directory(places.kept, Path(name).parent) / path.name
        if is_plain(target.parent) and differ(path, target):
            _displace(places, target, name)
        _place_or_store(path, target, places.conflicts / "copy-data", f"site/{name}")


def _displace(places: Places, target: Path, name: str) -> None:
    """Move a kept file out of the way. If it is a database, its journals go first."""
    for suffix in (*SQLITE_SUFFIXES, ""):
        path = Path(f"{target}{suffix}")
        if os.path.isfile(path):
            # The site has not served yet, so only a file of an earlier site is worth a report.
            aside = places.built if places.is_newer_than_a_release(path) else places.conflicts
            store(path, aside / "before-copy-data", f"site/{name}{suffix}")
            path.unlink()
