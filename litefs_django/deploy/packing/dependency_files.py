"""Chooses the file that names the site's dependencies, and reads it."""

import configparser
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import lock_files
from litefs_django.deploy.packing.declarations import PRODUCTION, Pyproject, read_setup
from litefs_django.deploy.packing.pip_format import read_lines, read_text
from litefs_django.system.paths import exists

LOCKS = {
    "uv.lock": lock_files.read_uv,
    "poetry.lock": lock_files.read_poetry,
    "Pipfile.lock": lock_files.read_pipenv,
    **{f"pylock.{name}.toml": lock_files.read_pylock for name in PRODUCTION},
    "pylock.toml": lock_files.read_pylock,
}
_FOR_PRODUCTION = [f"requirements{separator}{name}.txt" for name in PRODUCTION for separator in "/-_."]
_EXPORTS = {"Pipfile": "pipenv lock", "pdm.lock": "pdm export --prod -o requirements.txt"}  # unusable, with the fix
# These come first, also from a directory further up: a new format must not change what a deployed site gets.
_FIRST = ("uv.lock", "requirements.txt", "pyproject.toml")
_SHARED = ("requirements/base.txt", "requirements/common.txt")
_OTHERS = (*LOCKS, *_FOR_PRODUCTION, *_SHARED, *_EXPORTS)
_DECLARATIONS = ("pyproject.toml", "setup.cfg", "setup.py")
# pip-tools and Rye write the pins for a pyproject.toml or a setup.py into such files.
_COMPILED = (*_SHARED, "requirements/main.txt", "requirements/requirements.txt", "requirements.lock")


def choose(project: Path) -> tuple[Path, Path | None]:
    """Return the directory of the Python project, and the file. A workspace's lock file is above that directory."""
    # A pyproject.toml with dynamic dependencies counts only if no file of the first kind exists.
    return (
        _choose_among(project, _FIRST, accepts_dynamic=False)
        or _choose_among(project, (*_OTHERS, *_DECLARATIONS), accepts_dynamic=True)
        or (project, None)
    )


def _choose_among(project: Path, names: Sequence[str], *, accepts_dynamic: bool) -> tuple[Path, Path] | None:
    for directory in directories(project):
        for path in _existing(directory, names):
            if _names_dependencies(path, accepts_dynamic=accepts_dynamic):
                return directory, next(_more_exact_files(path), path)
    return None


def _existing(directory: Path, names: Iterable[str]) -> Iterator[Path]:
    return (directory / name for name in names if (directory / name).is_file())


def directories(project: Path) -> list[Path]:
    """Return the directory of manage.py, and those above it that belong to the same git repository."""
    upwards = [project, *project.parents]
    last = next((index for index, directory in enumerate(upwards) if exists(directory / ".git")), 0)
    return upwards[: last + 1]


def _names_dependencies(path: Path, *, accepts_dynamic: bool) -> bool:
    """Return False for a pyproject.toml or a setup file that only configures tools."""
    if path.name == "pyproject.toml":
        project = Pyproject(path.parent)
        return bool(project.has_list or project.poetry_table() or (project.is_dynamic and accepts_dynamic))
    return path.stem != "setup" or "install_requires" in read_text(path)


def _more_exact_files(path: Path) -> Iterator[Path]:
    """Yield the lock files of a pyproject.toml, or the files for production that include a requirements.txt."""
    directory = path.parent
    if path.name == "pyproject.toml":
        project = Pyproject(directory)
        if lock := lock_files.workspace_lock(project):
            yield lock
        names = list(LOCKS)
        if not project.declared() and not project.poetry_table():
            names += _OTHERS
        yield from _existing(directory, names)
    elif path.name == "requirements.txt":
        for other in _existing(directory, _FOR_PRODUCTION):
            seen: set[Path] = set()
            try:
                read(directory, other, seen)
            except DeployError:
                continue  # `ignored_files` reports it
            if path.resolve() in seen:
                yield other


def read(directory: Path, path: Path, seen: set[Path]) -> tuple[list[str], list[str]]:
    """Return the lines for pip, and the constraints. Add the requirements files that they come from to `seen`."""
    if path.name in _EXPORTS:
        raise DeployError(f'The machines cannot install from {path}. Run "{_EXPORTS[path.name]}".')
    try:
        if path.name in LOCKS:
            return LOCKS[path.name](path, Pyproject(directory)), []
        if path.name == "pyproject.toml":
            return Pyproject(directory).read_unlocked(seen), []
        if path.stem == "setup":
            return read_setup(directory, seen), []
        constraints: list[str] = []
        return list(read_lines(path, directory, seen, constraints)), constraints
    except (KeyError, TypeError, AttributeError, ValueError, configparser.Error) as error:
        raise DeployError(
            f"{path} cannot be read ({type(error).__name__}: {error}). Correct it, or replace it by a requirements.txt."
        ) from error


def ignored_files(project: Path, root: Path, used: set[Path]) -> list[Path]:
    """Return the other files that the owner may expect the machines to install."""
    names = [*LOCKS, "pdm.lock", "requirements.txt", *_FOR_PRODUCTION]
    if any(path.name in _DECLARATIONS for path in used):
        names += _COMPILED
    inside = [directory for directory in directories(project) if directory.is_relative_to(root)]
    return [path for directory in inside for path in _existing(directory, names) if path.resolve() not in used]
