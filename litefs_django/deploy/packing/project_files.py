"""The files of the project that the machines get."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings

from litefs_django._litefs.system.paths import exists

_NEVER = (".git", ".hg", ".env", ".env.*", ".DS_Store", "__pycache__", "*.pyc", "*.sqlite3", "*.sqlite3-*", ".*_cache")


def project_files(root: Path, left_out: Collection[Path]) -> dict[str, Path]:
    """Return the files by their relative names, with the content of symbolic links.

    Of the files that git ignores, only static files and translations are included: they are often built.
    """
    excluded = {path.resolve() for path in left_out} - {root.resolve()}
    ignored, built = _ignored_by_git(root), _static_directories()

    def is_wanted(path: Path) -> bool:
        is_environment = exists(path / "pyvenv.cfg") or exists(path / "conda-meta")
        if is_environment or path.resolve() in excluded or any(fnmatchcase(path.name, each) for each in _NEVER):
            return False
        if path.suffix == ".mo" or any(path.is_relative_to(each) for each in built):
            return True
        parts = path.relative_to(root).parts
        if path.is_dir() and ("locale" in parts or any(each.is_relative_to(path) for each in built)):
            return True
        return "node_modules" not in parts and ignored.isdisjoint([path, *path.parents])

    return {path.relative_to(root).as_posix(): path for path in sorted(_walk(root, is_wanted, (root.resolve(),)))}


def _walk(directory: Path, is_wanted: Callable[[Path], bool], above: tuple[Path, ...]) -> Iterator[Path]:
    for path in filter(is_wanted, directory.iterdir()):
        if path.is_file():
            yield path
        elif path.is_dir() and path.resolve() not in above:
            yield from _walk(path, is_wanted, (*above, path.resolve()))


def _ignored_by_git(root: Path) -> set[Path]:
    command = ["git", "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
    with suppress(FileNotFoundError, subprocess.CalledProcessError):  # no git, or no repository
        names = subprocess.run(command, cwd=root, capture_output=True, check=True).stdout
        return {root / os.fsdecode(name) for name in names.split(b"\0") if name} - {root}
    return set()


def _static_directories() -> list[Path]:
    entries: list[Any] = settings.STATICFILES_DIRS
    named = [each[1] if isinstance(each, list | tuple) else each for each in entries]
    of_apps = [Path(app.path, "static") for app in apps.get_app_configs()]
    return [Path(each).resolve() for each in (*named, *of_apps) if Path(each).is_dir()]
