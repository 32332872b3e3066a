"""The places of a site's files. In each, a file has the name that it had in its release, like "site/media/a.png"."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import cached_property
from pathlib import Path

from litefs_django.deploy.on_machine.site_files.moving import digest, place, walk

_ASIDE = re.compile(r"^site/\.litefs-aside-[^/]*/")  # up to machine format 13, an interrupted deploy left files there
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
        self.built = self.state / "built"  # files of BUILD or the trial that the site's own have replaced
        self.current = self.release((site / "current").resolve().name)

    def release(self, id: str) -> InstalledRelease:
        return InstalledRelease(self._releases / id, self.kept)

    def other_releases(self) -> list[InstalledRelease]:
        """Return the releases that may have run, except for the current one. The newest comes first."""
        found = (self.release(path.name) for path in _newest_first(self._releases) if path != self.current.path)
        return [release for release in found if release.may_have_run]

    def first_arrival(self) -> int:
        """Return the time at which the oldest installed release has arrived, in nanoseconds."""
        return min(self.release(path.parent.name).arrival for path in self._releases.glob("*/archive.tar.gz"))

    def left_behind(self, skipped: InstalledRelease, below: str = "site") -> Iterator[tuple[str, str, Path]]:
        """Yield the release, the name and the path of each written file in other releases, and each rescued one."""
        for release in self.other_releases():
            if release.path != skipped.path:
                yield from ((release.path.name, name, path) for name, path in release.written(below))
        for directory in _newest_first(self.rescued):
            yield from ((directory.name, name, path) for name, path in files_in(directory, below))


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

    @property
    def listed(self) -> list[str]:
        return [*self.directories, *self.shared.values()]


class InstalledRelease:
    """A release's directory, in which the site may have written files beside the installed ones."""

    def __init__(self, path: Path, kept: Path) -> None:
        self.path = path
        self.site = path / "site"
        self.may_have_run = has_entry(path, "site") and not has_entry(path, "unused")
        self.is_read_only = has_entry(path, "read_only")
        self._kept = kept

    @property
    def arrival(self) -> int:
        return (self.path / "archive.tar.gz").stat().st_mtime_ns

    @cached_property
    def manifest(self) -> Manifest:
        content = json.loads((self.path / "release.json").read_bytes())
        return Manifest(**{wanted.name: content[wanted.name] for wanted in fields(Manifest) if wanted.name in content})

    def written(self, below: str = "") -> Iterator[tuple[str, Path]]:
        """Yield the name and the path of each file that the site may have created or changed."""
        if not self.may_have_run:
            return
        for top in ("static",) if self.is_read_only else ("site", "static"):
            if below and not Path(below).is_relative_to(top):
                continue
            for found, path in files_in(self.path, top):
                name = _ASIDE.sub("site/", found)
                if Path(name).is_relative_to(below) and not self._is_installed(name, path):
                    yield name, path

    def is_kept_link(self, path: Path) -> bool:
        """Return True for a link that a deploy has made to a kept directory."""
        return path.is_symlink() and path.readlink().is_relative_to(self._kept) and not path.is_file()

    def _is_installed(self, name: str, path: Path) -> bool:
        if _BYTECODE.search(name) or self.is_kept_link(path):
            return True
        if self._digests:
            return name in self._digests and self._digests[name] == digest(path)
        # Programs cannot set a ctime. On a disk that was copied, all files count as written, so none is deleted.
        return path.lstat().st_ctime_ns <= self._installed_at

    @cached_property
    def _digests(self) -> dict[str, str]:
        """The digests of the files after BUILD, which machine formats 4 to 13 have stored."""
        return json.loads((self.path / "files.json").read_bytes()) if has_entry(self.path, "files.json") else {}

    @cached_property
    def _installed_at(self) -> int:
        return (self.path / "installed").stat().st_mtime_ns if has_entry(self.path, "installed") else 0


def has_entry(directory: Path, name: str) -> bool:
    """Return True if the directory has this entry. Raise OSError if that is unknown."""
    # Since Python 3.14, pathlib takes any error for a missing file.
    try:
        os.stat(directory / name)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
