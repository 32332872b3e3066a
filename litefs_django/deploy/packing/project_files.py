"""The files of the project that the machines get. For each path, the first matching rule counts:

1. Virtual environments, the files of tools and the `private` files are left out.
2. An `included` path is shipped.
3. The uploads are left out, and so are files with the usual names of secrets and databases.
4. A file in a `kept` directory is the site's data, and is left out unless git tracks it.
5. node_modules and the paths that git ignores are left out, unless they are in an `included` directory.
6. Any other path is treated like its directory. A symbolic link is shipped as its content.
"""

import os
from collections.abc import Collection, Iterator
from enum import Enum, auto
from fnmatch import fnmatchcase
from pathlib import Path

from litefs_django.deploy.packing.git import list_ignored_and_tracked
from litefs_django.deploy.packing.import_paths import is_environment, is_in_project
from litefs_django.system.paths import exists

_OF_TOOLS = (".git", ".hg", ".DS_Store", "__pycache__", "*.pyc", ".*_cache")
_SECRETS_AND_DATABASES = (".env", ".env.*", ".envs", "*.sqlite3", "*.sqlite3-*")


class _Choice(Enum):
    INCLUDED = auto()
    UNLESS_IGNORED = auto()
    LEFT_OUT = auto()


class ProjectFiles:
    """Finds the files to ship below `root`. The constructor raises DeployError if git fails."""

    def __init__(
        self,
        root: Path,
        *,
        private: Collection[Path] = (),
        uploads: Path | None = None,
        kept: Collection[Path] = (),
        included: Collection[Path] = (),
    ) -> None:
        self._root = root
        self._private = {path.resolve() for path in private}
        self._kept = set(kept)
        self._uploads = uploads.resolve() if uploads and uploads not in kept else None
        self._included = set(included)
        self._above_included = {parent for path in included for parent in path.parents}
        self._above_targets: set[Path] = set()  # the directories that `_add_ignored_around` has checked
        # The walk adds the paths of each repository inside, before it enters that one or follows a link into it.
        self._ignored, self.tracked = list_ignored_and_tracked(root)
        self.paths = set(self._walk(root, (root.resolve(),), _Choice.UNLESS_IGNORED))
        self.shipped = {path.relative_to(root).as_posix(): path for path in sorted(self.paths)}  # by relative name

    def is_ignored(self, path: Path) -> bool:
        return not self._ignored.isdisjoint([path, *path.parents])

    def left_out(self, path: Path) -> Iterator[Path]:
        """Yield the files at or below a path that are not shipped, except those of tools, and the site's data.

        The machines install the packages themselves, so their files do not count either.
        """
        if is_in_project(path, self._root):
            yield from self._left_out(path)

    def _left_out(self, path: Path) -> Iterator[Path]:
        if path in self.paths or path in self._kept or self._is_never_shipped(path):
            return
        if os.path.isfile(path):
            yield path
        elif os.path.isdir(path) and path.resolve() != self._uploads and not _links_to_parent(path):
            for child in sorted(path.glob("[!.]*")):
                if child.name != "node_modules":
                    yield from self._left_out(child)

    def _walk(self, directory: Path, above: tuple[Path, ...], inherited: _Choice) -> Iterator[Path]:
        """Yield the files to ship. `above` has the real paths that lead here, so that a loop of links ends."""
        for path in directory.iterdir():
            if self._is_never_shipped(path):
                continue
            real = Path(os.path.realpath(path))
            if path.is_symlink():
                self._add_ignored_around(real)
            choice = self._choose(path, real, inherited)
            # A directory that is left out may still contain an included path.
            if choice is _Choice.LEFT_OUT and path not in self._above_included:
                continue
            if path.is_file() and not self._is_kept_data(path):
                yield path
            elif path.is_dir() and real not in above:
                if exists(path / ".git") or (path.is_symlink() and not real.is_relative_to(self._root)):
                    # The outer repository does not list these files.
                    ignored, tracked = list_ignored_and_tracked(path)
                    self._ignored |= ignored
                    self.tracked |= tracked
                yield from self._walk(path, (*above, real), choice)

    def _add_ignored_around(self, target: Path) -> None:
        """Add the ignored paths of the inner repositories that contain a link's target."""
        for directory in reversed(target.parents):
            if self._root in directory.parents and directory not in self._above_targets:
                self._above_targets.add(directory)
                if exists(directory / ".git") and not self.is_ignored(directory):
                    ignored, _ = list_ignored_and_tracked(directory)
                    self._ignored |= ignored

    def _is_never_shipped(self, path: Path) -> bool:
        return is_environment(path) or Path(os.path.realpath(path)) in self._private or _is_named(path, _OF_TOOLS)

    def _is_kept_data(self, path: Path) -> bool:
        return path not in self.tracked and path not in self._included and not self._kept.isdisjoint(path.parents)

    def _choose(self, path: Path, real: Path, inherited: _Choice) -> _Choice:
        """Apply rules 2, 3, 5 and 6. They also check the `real` path, so that a link cannot ship a secret."""
        if path in self._included:
            return _Choice.INCLUDED
        if real == self._uploads or _is_named(path, _SECRETS_AND_DATABASES) or _is_named(real, _SECRETS_AND_DATABASES):
            return _Choice.LEFT_OUT
        if inherited is _Choice.INCLUDED:
            return inherited
        is_ignored = path in self._ignored or path.name == "node_modules" or (real != path and self.is_ignored(real))
        return _Choice.LEFT_OUT if is_ignored else inherited


def _links_to_parent(path: Path) -> bool:
    return any(path.resolve() == parent.resolve() for parent in path.parents)


def _is_named(path: Path, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(path.name, pattern) for pattern in patterns)
