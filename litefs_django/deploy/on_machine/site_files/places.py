"""The places of a site's files. In each, a file has the name that it had in its release, like "site/media/a.png"."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.moving import digest, place, walk

ASIDE = ".litefs-aside-"  # begins the name of a place in site/ for a directory that a link has replaced

_BYTECODE = re.compile(r"/__pycache__/[^/]*\.pyc(\.\d+)?$")


def files_in(directory: Path, below: str = "") -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of each file."""
    return ((str(path.relative_to(directory)), path) for path in walk(directory / below))


class Places:
    """The directories of a machine. `site` belongs to root, and `state` to the site's user."""

    def __init__(self, site: Path, state: Path) -> None:
        self._releases = (site / "releases").resolve()
        self.state = state.resolve()
        self.kept = self.state / "directories"  # those that outlive releases
        self.rescued = self.state / "rescued"  # the site's files from removed releases
        self.conflicts = self.state / "conflicts"  # files whose name in `kept` was taken
        self.built = self.state / "built"  # files of BUILD or the trial that --copy-data has replaced
        self.current = self.release((site / "current").resolve().name)

    def release(self, id: str) -> InstalledRelease:
        return InstalledRelease(self._releases / id, self.kept)

    def other_releases(self) -> list[InstalledRelease]:
        """Return the releases that may have run, except for the current one. The newest comes first."""
        found = (self.release(path.name) for path in _newest_first(self._releases) if path != self.current.path)
        return [release for release in found if release.may_have_run]

    def is_newer_than_a_release(self, path: Path) -> bool:
        """Return True if the file was changed after the oldest installed release arrived."""
        archives = self._releases.glob("*/archive.tar.gz")
        return any(archive.stat().st_mtime_ns <= path.stat().st_mtime_ns for archive in archives)

    def rescued_releases(self) -> list[Path]:
        return _newest_first(self.rescued)

    def rescued_files(self) -> Iterator[tuple[str, Path]]:
        for directory in self.rescued_releases():
            yield from files_in(directory)

    def kept_files(self, skipped: Collection[Path]) -> Iterator[tuple[str, Path]]:
        return ((f"site/{path.relative_to(self.kept)}", path) for path in walk(self.kept, skipped))


def _newest_first(directory: Path) -> list[Path]:
    return sorted(directory.glob("[!.]*"), key=lambda path: path.lstat().st_mtime_ns, reverse=True)


def store(path: Path, directory: Path, name: str) -> None:
    """Put a file into `directory`. If its name is taken there, use `directory`.2, and so on."""
    directory.parent.mkdir(exist_ok=True)
    parent = directory.parent.resolve()
    for number in itertools.count(1):
        numbered = directory.name if number == 1 else f"{directory.name}.{number}"
        is_placed = place(path, parent / numbered / name)
        if is_placed:
            return


@dataclass(frozen=True)
class Manifest:
    """The fields of release.json that concern the site's files (packing/release.py)."""

    directories: Sequence[str] = ()
    shared: Mapping[str, str] = field(default_factory=dict)


class InstalledRelease:
    """A release's directory, in which the site may have written files beside the installed ones."""

    def __init__(self, path: Path, kept: Path) -> None:
        self.path = path
        self.site = path / "site"
        self.may_have_run = has_entry(path, "site") and not has_entry(path, "unused")
        self._kept = kept

    @cached_property
    def manifest(self) -> Manifest:
        content = json.loads((self.path / "release.json").read_bytes())
        return Manifest(**{wanted.name: content[wanted.name] for wanted in fields(Manifest) if wanted.name in content})

    @cached_property
    def installed(self) -> dict[str, str]:
        """The digests of the files after BUILD."""
        try:
            return dict(json.loads((self.path / "files.json").read_bytes()))
        except (OSError, ValueError):
            # All files then count as the site's, so that none of them is deleted.
            return {}

    def files(self) -> Iterator[tuple[str, Path]]:
        """Yield the name and the path of each file. One that was set aside has its original name."""
        for name, path in itertools.chain(files_in(self.path, "site"), files_in(self.path, "static")):
            yield re.sub(f"^site/{re.escape(ASIDE)}[^/]*/", "site/", name), path

    def written(self) -> Iterator[tuple[str, Path]]:
        return ((name, path) for name, path in self.files() if self.is_written(name, path))

    def is_kept_link(self, name: str, path: Path) -> bool:
        """Return True for the link that a deploy has made to a kept directory."""
        return path.is_symlink() and os.readlink(path) == str(self._kept / name.removeprefix("site/"))

    def is_written(self, name: str, path: Path) -> bool:
        """Return True if the site may have created or changed this file."""
        if not self.may_have_run or _BYTECODE.search(name) or self.is_kept_link(name, path):
            return False
        return name not in self.installed or self.installed[name] != digest(path)


def has_entry(directory: Path, name: str) -> bool:
    """Return True if the directory has this entry. Raise OSError if that is unknown."""
    # Since Python 3.14, pathlib takes any error for a missing file.
    try:
        os.stat(directory / name)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
