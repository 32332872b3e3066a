"""The files of the project that the machines get."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from itertools import filterfalse
from pathlib import Path
from typing import Literal

from litefs_django._litefs.system.paths import exists
from litefs_django.deploy.errors import DeployError

_OF_TOOLS = (".git", ".hg", ".DS_Store", "__pycache__", "*.pyc", ".*_cache")  # never shipped
_ONLY_BY_NAME = (".env", ".env.*", ".envs", "*.sqlite3", "*.sqlite3-*")  # shipped only if INCLUDE names them
_Choice = Literal["included", "left out", "unless ignored"]  # the entries of a directory inherit its choice


class ProjectFiles:
    """Finds the files to ship: all below `root` that git does not ignore, with the content of symbolic links.

    The `included` paths are shipped although git ignores them, and the `private` ones never. Of the directories that
    are `kept` on the machines, only the files that git tracks are shipped.
    """

    def __init__(
        self,
        root: Path,
        *,
        private: Collection[Path] = (),
        uploads: Path | None = None,
        kept: Collection[Path] = (),
        included: Collection[Path] = (),
    ) -> None:
        self.root = root
        self._private = {path.resolve() for path in private}
        self._kept = set(kept)
        self._uploads = uploads.resolve() if uploads and uploads not in kept else None
        self._included = set(included)
        self._above_included = {parent for path in included for parent in path.parents}

        # `_ask_git` fills these two. The walk calls it again for each repository inside, before it enters that one.
        self.tracked: set[Path] = set()
        self._ignored: set[Path] = set()
        self._ask_git(root)
        found = set(self._walk(root, (root.resolve(),), "unless ignored"))

        self.paths = {path for path in found if not self._is_kept_data(path)}
        self.shipped = {path.relative_to(root).as_posix(): path for path in sorted(self.paths)}  # by relative name
        self.shipped_ignored = list(filter(self.is_ignored, self.paths))

    def _is_kept_data(self, path: Path) -> bool:
        """Return True for a file in a kept directory that neither git nor INCLUDE names."""
        return path not in self.tracked and path not in self._included and not self._kept.isdisjoint(path.parents)

    def is_ignored(self, path: Path) -> bool:
        return not self._ignored.isdisjoint([path, *path.parents])

    def left_out(self, path: Path) -> Iterator[Path]:
        """Yield the files at or below a path that are not shipped, except those of tools, and the site's data."""
        if not path.is_relative_to(self.root):
            return
        if path in self.paths or path in self._kept or self._is_never_shipped(path):
            return
        if os.path.isfile(path):
            yield path
        elif os.path.isdir(path) and path.resolve() != self._uploads and not _links_to_parent(path):
            for child in sorted(path.glob("[!.]*")):
                if child.name != "node_modules":
                    yield from self.left_out(child)

    def _is_never_shipped(self, path: Path) -> bool:
        is_environment = os.path.exists(path / "pyvenv.cfg") or os.path.exists(path / "conda-meta")
        return is_environment or Path(os.path.realpath(path)) in self._private or _is_named(path, _OF_TOOLS)

    def _choose(self, path: Path, real: Path, inherited: _Choice) -> _Choice:
        """Decide about one entry of a directory. `real` is its path without symbolic links."""
        if path in self._included:
            return "included"
        if real == self._uploads or _is_named(path, _ONLY_BY_NAME) or _is_named(real, _ONLY_BY_NAME):
            return "left out"
        is_ignored = path in self._ignored or path.name == "node_modules" or (real != path and self.is_ignored(real))
        return "left out" if is_ignored and inherited != "included" else inherited

    def _walk(self, directory: Path, above: tuple[Path, ...], inherited: _Choice) -> Iterator[Path]:
        """Yield the files to ship. `above` has the real paths that lead here, so that a loop of links ends."""
        for path in filterfalse(self._is_never_shipped, directory.iterdir()):
            real = Path(os.path.realpath(path))
            choice = self._choose(path, real, inherited)
            if choice == "left out" and path not in self._above_included:
                continue
            if path.is_file():
                yield path
            elif path.is_dir() and real not in above:
                if exists(path / ".git") or (path.is_symlink() and not real.is_relative_to(self.root)):
                    self._ask_git(path)  # the outer repository does not list these files
                yield from self._walk(path, (*above, real), choice)

    def _ask_git(self, directory: Path) -> None:
        """Add the files of the repository around a directory. Without one, its .gitignore files count, too."""
        is_in_repository = any(exists(path / ".git") for path in (directory, *directory.resolve().parents))
        if shutil.which("git") is None:
            if is_in_repository or exists(directory / ".gitignore"):
                raise DeployError(f"Leaving out the files that {directory} ignores needs git. Install it.")
            return
        ignored = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
        # A repository such as the home directory may ignore the whole project.
        if is_in_repository and (exists(directory / ".git") or not _git(directory, "check-ignore", ".")):
            self._ignored |= _git(directory, *ignored)
            self.tracked |= _git(directory, "ls-files", "-z")
        else:
            # git reads .gitignore files only for a repository, so it gets an empty one.
            with tempfile.TemporaryDirectory() as empty:
                _git(Path(empty), f"--git-dir={empty}", "init", "--quiet", "--bare")
                self._ignored |= _git(directory, f"--git-dir={empty}", "--work-tree=.", *ignored)


def _links_to_parent(path: Path) -> bool:
    return any(path.resolve() == parent.resolve() for parent in path.parents)


def _is_named(path: Path, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(path.name, pattern) for pattern in patterns)


def _git(directory: Path, *arguments: str) -> set[Path]:
    """Return the paths that a command of git prints."""
    ended = subprocess.run(["git", *arguments], cwd=directory, capture_output=True)
    is_not_ignored = arguments[0] == "check-ignore" and ended.returncode == 1
    if ended.returncode and not is_not_ignored:
        raise DeployError(f"git cannot list the files that {directory} ignores:\n{os.fsdecode(ended.stderr).strip()}")
    return {directory / os.fsdecode(name) for name in ended.stdout.split(b"\0") if name}
