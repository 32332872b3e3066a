"""The dependencies that the project's files ask for. resolving.py chooses their versions."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import django

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import dependency_files
from litefs_django.deploy.packing.declarations import Pyproject
from litefs_django.deploy.packing.lock_files import LEFT_OUT
from litefs_django.deploy.packing.pip_format import hashes_in, is_option, local_path, package_name, parse, relocate
from litefs_django.system.extras import REQUIREMENTS

_OWN_REPOSITORY = re.compile(r"(-e\s*)?git\+\S*/litefs[-_]django(\.git)?(@[^\s#]*)?")
_DJANGO_PROMETHEUS_EXTRA = re.compile(r"\[[^]]*django[-_.]prometheus[^]]*\]", re.IGNORECASE)
_UNNAMED = re.compile(r"^[-./]|://|\$\{")  # an option, a path, a URL or a variable


@dataclass(frozen=True, kw_only=True)
class Requirements:
    """All lines have pip's format, with paths relative to `root`."""

    root: Path  # the directory to deploy
    source: str = ""  # the file that names the dependencies, relative to `root`
    lines: Sequence[str] = ()  # pip's options, and the requirements to resolve
    constraints: Sequence[str] = ()
    locked: Sequence[str] = ()  # the machines install these as they are, so uv needs none of their files
    warnings: Sequence[str] = ()

    @property
    def has_all_hashes(self) -> bool:
        """True if the project's files have hashes for all packages that they require from an index."""
        hashed = {package_name(line) for line in (*self.lines, *self.constraints) if hashes_in(line)}
        return bool(hashed) and all(wanted.url or wanted.name in hashed for wanted in map(parse, self.lines) if wanted)


def find_requirements(project: Path) -> Requirements:
    """Read the site's dependencies from a file beside manage.py, or above it in the same git repository."""
    root, path = dependency_files.choose(project)
    if path is None:  # as after startproject
        warning = "The project lists no dependencies, so the machines get only Django. Write a requirements.txt."
        lines = [f"django~={django.VERSION[0]}.{django.VERSION[1]}.0"]
        return Requirements(root=root, lines=lines, warnings=[warning])
    pyproject = Pyproject(root)
    used = {path.resolve()}
    lines, constraints = dependency_files.read(root, path, used)
    root, names = _for_machines(lines, root, path, pyproject.name)
    lines = [*names, *filter(is_option, constraints)]
    constraints = list(filter(parse, constraints))
    locked = []
    if path.name in dependency_files.LOCKS:
        # A lock file has uv only because litefs_django requires it.
        lines = [line for line in lines if names[line] != "uv"]
        constraints = [_as_constraint(line, names[line]) for line in lines if names[line]]
        locked = list(filter(_is_exact, lines))
        lines = [line for line in lines if line not in locked]
    source = os.path.relpath(path, root)
    ignored = dependency_files.ignored_files(project, root, used)
    return Requirements(
        root=root,
        source=source,
        lines=lines,
        constraints=constraints,
        locked=locked,
        warnings=[_describe_ignored(other.relative_to(root), source) for other in ignored],
    )


def find_root(project: Path) -> Path:
    """Return the directory to deploy, also if the project's files have a mistake. The checks report that."""
    try:
        return find_requirements(project).root
    except DeployError:
        return project


def _as_constraint(line: str, name: str) -> str:
    """Give a path its package's name. Otherwise, uv would look for that name in an index."""
    path = local_path(line, Path())
    return f"{name} @ file:./{quote(path.as_posix())}" if path else line


def _is_exact(line: str) -> bool:
    """Return True if a lock file's line has hashes, a URL or a path. Otherwise, any index could supply the package."""
    wanted = parse(line)
    return bool(hashes_in(line) or wanted.url) if wanted else not is_option(line)


def _for_machines(lines: list[str], root: Path, path: Path, project_name: str) -> tuple[Path, dict[str, str]]:
    """Return the directory to deploy, and its lines with their packages' names. Omit what the release provides."""
    base = root if path.is_relative_to(root) else path.parent
    left_out = [line for line in lines if _is_left_out(line, base, project_name)]
    lines = [line for line in lines if line not in left_out]
    # The settings select our other extras.
    has_extra = any(map(_DJANGO_PROMETHEUS_EXTRA.search, left_out))
    if has_extra and "django-prometheus" not in map(package_name, lines):
        lines.append(REQUIREMENTS["django_prometheus"])
    local_paths = [local_path(line, base) for line in lines]
    if any(local and not local.is_relative_to(root) for local in local_paths):
        # The machines also need the other members of the workspace.
        root = base
    names = {relocate(line, base, root): package_name(line) for line in lines}
    for line in names:
        if not parse(line) and not _UNNAMED.search(line):
            raise DeployError(f'{path}: "{line}" is not a valid requirement. Write NAME==VERSION.')
    return root, names


def _is_left_out(line: str, directory: Path, project_name: str) -> bool:
    """Return True if the line installs litefs_django, its Go compiler, or the site itself."""
    name = package_name(line)
    path = local_path(line, directory)
    is_checkout = path is not None and os.path.isdir(path / "litefs_django/deploy")
    # "pip freeze" lists the site itself with the URL of its repository.
    is_site = bool(name) and name == project_name and "git+" in line
    return name in LEFT_OUT or is_checkout or is_site or bool(_OWN_REPOSITORY.fullmatch(line))


def _describe_ignored(ignored: Path, source: str) -> str:
    warning = f"The machines get the dependencies in {source}, not those in {ignored}."
    if Path(source).stem not in ("pyproject", "setup"):
        return f"{warning} If they differ, update {source} or remove it."
    if ignored.parts[0].startswith("requirements"):
        return f'{warning} To use that file, write "-r {ignored}" into requirements.txt.'
    return f"{warning} To use its versions, export them to requirements.txt."
