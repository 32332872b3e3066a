"""The site's dependencies, as one file for pip."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import django
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from litefs_django._litefs.install.extras import REQUIREMENTS
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import dependency_files, pip_format
from litefs_django.deploy.packing.declarations import Pyproject
from litefs_django.deploy.packing.installed import find_metadata, own_requirements, owners_of, with_dependencies
from litefs_django.deploy.packing.lock_files import LEFT_OUT
from litefs_django.deploy.packing.pip_format import PLATFORMS, applies, local_path, may_apply, package_name, parse

# The first versions that the tests do not run. Our workers extend their internals (docs/reference/patches.md). Before
# 1.0, each minor version counts as a major one: uvicorn 0.36 has removed a method that its worker called.
SERVER_LIMITS = ("gunicorn<28", "uvicorn<0.59", "uvicorn-worker<0.5")

_OWN_REPOSITORY = re.compile(r"(-e\s*)?git\+\S*/litefs[-_]django(\.git)?(@[^\s#]*)?")
_DJANGO_PROMETHEUS_EXTRA = re.compile(r"\[[^]]*django[-_.]prometheus[^]]*\]", re.IGNORECASE)
_INSTALLS = re.compile(r"[^-]|-[er]|--(edit|requirem)")  # other lines only set options
_UNNAMED = re.compile(r"^[-./]|://|\$\{")  # an option, a path, a URL or a variable
_OLDEST_PYTHON = (3, 11)
_COMPILER = ("gcc", "libc6-dev", "python3-dev")
# Packages that publish no wheels for Linux, and what they need from Debian besides the compiler.
_SOURCE_ONLY = {
    "gssapi": ["libkrb5-dev"],
    "mysqlclient": ["default-libmysqlclient-dev", "pkg-config"],
    "netifaces": [],
    "psycopg-c": ["libpq-dev"],
    "psycopg2": ["libpq-dev"],
    "pycairo": ["libcairo2-dev", "pkg-config"],
    "python-ldap": ["libldap-dev", "libsasl2-dev"],
    "systemd-python": ["libsystemd-dev", "pkg-config"],
    "uwsgi": [],
}
# Requirements that depend on one of those packages.
_BRINGS = {"psycopg[c]": "psycopg-c", "django-auth-ldap": "python-ldap", "django-heroku": "psycopg2"}
_ADD_COMMANDS = {"uv.lock": "uv add", "poetry.lock": "poetry add", "Pipfile.lock": "pipenv install"}


class PythonOrigin(Enum):
    OWN_PACKAGE = auto()
    PYPROJECT = auto()
    DEPENDENCY = auto()


class PythonReason(NamedTuple):
    """The part of a site that needs a certain version of Python."""

    origin: PythonOrigin
    name: str  # for messages


@dataclass(frozen=True)
class Requirements:
    """The packages that the machines install for the site."""

    root: Path  # the directory to deploy
    source: str  # the file that names the dependencies, relative to `root`; "" without one
    lines: list[str]  # exactly those of the release's requirements.txt; `pip_format.relocate` writes their paths
    python: tuple[int, ...]  # the oldest version that can run the site
    python_reason: PythonReason
    constraints: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def is_locked(self) -> bool:
        """True if the lines also name all indirect dependencies."""
        return Path(self.source).name in dependency_files.LOCKS

    @property
    def uses_project_files(self) -> bool:
        """True if pip reads other files of the project, which may change without these lines."""
        return any(line.startswith((".", "--find-links .", pip_format.SHIPPED_CONSTRAINTS)) for line in self.lines)

    @cached_property
    def _wanted(self) -> list[Requirement]:
        """The lines with a name that some kind of machine installs."""
        return [wanted for wanted in map(parse, self.lines) if wanted and may_apply(wanted)]

    @property
    def packages(self) -> list[str]:
        """The Debian packages that pip needs to install these lines."""
        names = {wanted.name for wanted in self._wanted if not (wanted.url or "").endswith(".whl")}
        names |= {f"{wanted.name}[{extra}]" for wanted in self._wanted for extra in wanted.extras}
        built = {_BRINGS.get(name, name) for name in names} & set(_SOURCE_ONLY)
        packages = {package for name in built for package in (*_COMPILER, *_SOURCE_ONLY[name])}
        if any("git+" in line for line in self.lines):
            packages.add("git")
        return sorted(packages)

    @property
    def pysyncobj_lines(self) -> list[int]:
        """The line numbers for sed in templates/install: PySyncObj's, and if there are any, those of pip's options."""
        lines = dict(enumerate(self.lines, 1))
        named = {number for number, line in lines.items() if package_name(line) == "pysyncobj"}
        options = {number for number, line in lines.items() if not _INSTALLS.match(line)}
        return sorted(named | options) if named else []

    def servers(self, *, is_asgi: bool) -> list[str]:
        """Return the requirements of the application server. gunicorn 20 needs pkg_resources, which is gone."""
        if not is_asgi:
            return ["gunicorn>=21.2"]
        # uvicorn-worker before 0.4 calls a method that uvicorn 0.36 has removed, and does not declare that limit.
        limit = ",<0.36" if self._pins_against(Requirement("uvicorn-worker>=0.4")) else ""
        return ["gunicorn>=21.2", f"uvicorn[standard]>=0.23{limit}", "uvicorn-worker>=0.2"]

    @property
    def server_limits(self) -> list[str]:
        """The limits that the site's pins allow. The script `install` handles the pins that only pip can see."""
        return [limit for limit in SERVER_LIMITS if not self._pins_against(Requirement(limit))]

    def conflicts(self, extras: Collection[str], *, is_asgi: bool) -> list[str]:
        """Return a text for each pin that litefs_django, with these extras, or its server cannot work with."""
        texts = []
        for needed in (*own_requirements(extras), *map(Requirement, self.servers(is_asgi=is_asgi))):
            if pins := self._pins_against(needed):
                line = f"{needed.name}{needed.specifier}"
                command = _ADD_COMMANDS.get(Path(self.source).name)
                fix = f'Run: {command} "{line}"' if command else f'Write "{line}" instead, or pin such a version.'
                texts.append(f"{self.source} requires {' and '.join(pins)}, but litefs_deploy needs {line}. {fix}")
        return list(dict.fromkeys(texts))

    def _pins_against(self, needed: Requirement) -> list[str]:
        """Return the requirements that exclude `needed` on every kind of machine. pip finds the other conflicts."""
        wanted = (*self._wanted, *map(Requirement, self.constraints))
        pins = [pin for pin in wanted if pin.name == needed.name and not _overlap(pin, needed)]
        for platform in PLATFORMS:
            is_possible = Version(platform["python_version"]).release >= self.python
            if is_possible and not any(applies(pin, platform) for pin in pins):
                return []
        return [f"{pin.name}{pin.specifier}" for pin in pins]

    def lacking(self, modules: Iterable[str]) -> list[str]:
        """Return "name==version" for the packages with these top-level modules that the machines certainly lack."""
        unnamed = [line for line in self.lines if not parse(line) and _INSTALLS.match(line)]
        provided = self._wanted if self.is_locked else with_dependencies(self._wanted)
        if not self.is_locked and (unnamed or not all(map(_has_known_dependencies, provided))):
            return []  # pip may install more than this computer can tell
        added = with_dependencies([*own_requirements(["backup", "prometheus"]), Requirement("gunicorn")])
        names = {wanted.name for wanted in (*provided, *added)}
        names |= {*LEFT_OUT, Pyproject(self.root).name, *map(package_name, unnamed)}
        pins: set[str] = set()
        for owners in owners_of(modules):
            # A package from a directory or a URL may be one of the lines without a name.
            may_be_unnamed = bool(unnamed) and any(owner.read_text("direct_url.json") for owner in owners)
            if not may_be_unnamed and names.isdisjoint(canonicalize_name(owner.name) for owner in owners):
                pins.update(f"{owner.name}=={owner.version}" for owner in owners)
        return sorted(pins)


def _has_known_dependencies(wanted: Requirement) -> bool:
    """Return True if this computer has a version that meets the requirement, or if that does not matter."""
    installed = find_metadata(wanted.name)
    if installed is not None:
        return wanted.specifier.contains(installed["Version"], prereleases=True)
    # Backports for other versions of Python, and packages that are only compiled in production, bring no apps.
    return "python_" in str(wanted.marker) or wanted.name in {*_SOURCE_ONLY, "gunicorn"}


def find_requirements(project: Path) -> Requirements:
    """Read the site's dependencies from a file beside manage.py, or above it in the same git repository."""
    root, path = dependency_files.choose(project)
    pyproject = Pyproject(root)
    if path is None:  # as after startproject
        lines = ["django~={}.{}.0".format(*django.VERSION)]
        python, reason = _oldest_python(pyproject, "", lines)
        return Requirements(root, "", lines, python, reason)
    used: set[Path] = set()
    root, lines = _read_for_machines(root, path, pyproject.name, used)
    for line in lines:
        if not parse(line) and not _UNNAMED.search(line):
            raise DeployError(f'{path}: "{line}" is not a valid requirement. Write NAME==VERSION.')
    constraint_files: set[Path] = set()
    constraints = _read_constraints(lines, root, constraint_files)
    source = os.path.relpath(path, root)
    ignored = dependency_files.ignored_files(project, root, {path.resolve(), *used, *constraint_files})
    warnings = [_describe_ignored(other.relative_to(root), source) for other in ignored]
    python, reason = _oldest_python(pyproject, source, lines)
    return Requirements(root, source, lines, python, reason, constraints, warnings)


def _read_constraints(lines: list[str], root: Path, seen: set[Path]) -> list[str]:
    """Return the constraints that these lines refer to, without hashes and URLs."""
    constraints = []
    for line in pip_format.read_constraints(lines, root, seen):
        wanted = parse(line)
        if wanted and wanted.name not in LEFT_OUT:
            marker = f" ; {wanted.marker}" if wanted.marker else ""
            constraints.append(f"{wanted.name}{wanted.specifier}{marker}")
    return constraints


def _read_for_machines(root: Path, path: Path, project_name: str, used: set[Path]) -> tuple[Path, list[str]]:
    """Return the directory to deploy, and the lines for pip in that directory."""
    base = root if path.is_relative_to(root) else path.parent
    lines = _without_own_package(dependency_files.read(root, path, used), base, project_name)
    local_paths = [local_path(line, base) for line in lines]
    if any(local and not local.is_relative_to(root) for local in local_paths):
        # The machines also need the other members of the workspace.
        root = base
    return root, [pip_format.relocate(line, base, root) for line in lines]


def _without_own_package(lines: list[str], directory: Path, project_name: str) -> list[str]:
    """Remove what the release itself provides. The settings select our extras, except for django-prometheus."""
    left_out = [line for line in lines if _is_left_out(line, directory, project_name)]
    kept = [line for line in lines if line not in left_out]
    has_extra = any(_DJANGO_PROMETHEUS_EXTRA.search(line) for line in left_out)
    # A file with hashes lists the package already, and pip would refuse a line without one.
    if has_extra and not any("--hash" in line for line in kept):
        kept.append(REQUIREMENTS["django_prometheus"])
    return kept


def _describe_ignored(ignored: Path, source: str) -> str:
    warning = f"The machines get the dependencies in {source}, not those in {ignored}."
    if Path(source).stem not in ("pyproject", "setup"):
        return f"{warning} If they differ, update {source} or remove it."
    if ignored.parts[0].startswith("requirements"):
        return f'{warning} To use that file, write "-r {ignored}" into requirements.txt.'
    return f"{warning} To use its versions, export them to requirements.txt."


def _is_left_out(line: str, directory: Path, project_name: str) -> bool:
    """Return True if the line installs litefs_django, its Go compiler, or the site itself."""
    name = package_name(line)
    path = local_path(line, directory)
    is_checkout = path is not None and os.path.isdir(path / "litefs_django/deploy")
    # "pip freeze" lists the site itself with the URL of its repository.
    is_site = bool(name) and name == project_name and "git+" in line
    return name in LEFT_OUT or is_checkout or is_site or bool(_OWN_REPOSITORY.fullmatch(line))


def own_pin(name: str) -> str:
    """Return litefs_django's requirement of this package, or "" if its metadata is missing."""
    return next((f"{name}{needed.specifier}" for needed in own_requirements(()) if needed.name == name), "")


def _overlap(first: Requirement, second: Requirement) -> bool:
    """Return True if some version meets both. Then there is one at a bound, or just above it."""
    both = first.specifier & second.specifier
    bounds = [clause.version.removesuffix(".*") for clause in both if re.match(r"v?\d", clause.version)]
    above = []
    for bound in bounds:
        if numbers := re.search(r"\d+(\.\d+)*", bound):
            above.append(f"{numbers[0]}.0.0.1")
    # "0" and "9999" cover a range without a lower or an upper bound.
    return any(both.contains(version, prereleases=True) for version in ("0", "9999", *bounds, *above))


def _oldest_python(project: Pyproject, source: str, lines: list[str]) -> tuple[tuple[int, ...], PythonReason]:
    """Return the oldest Python for the site, and its reason, as far as this computer knows."""
    declared = {"requires-python": project.get("project.requires-python")}
    if source == "poetry.lock":
        declared["python"] = project.get("tool.poetry.dependencies.python")
    specifiers = {
        PythonReason(PythonOrigin.PYPROJECT, f"{key} in pyproject.toml"): str(value) for key, value in declared.items()
    }
    for wanted in filter(None, map(parse, lines)):
        version = re.search(r"(?:==|~=|>=)(\d+\.\d+)", str(wanted.specifier))
        if not version or wanted.marker:
            continue
        installed = find_metadata(wanted.name)
        # The installed metadata apply only to the same minor version.
        if installed is not None and f"{installed['Version']}.".startswith(f"{version[1]}."):
            reason = PythonReason(PythonOrigin.DEPENDENCY, f"{wanted.name} {version[1]}")
            specifiers[reason] = str(installed.json.get("requires_python"))
    oldest = [(_OLDEST_PYTHON, PythonReason(PythonOrigin.OWN_PACKAGE, "litefs_django"))]
    for reason, specifier in specifiers.items():
        if found := re.search(r"(?:>=|~=?|==|\^)\s*(\d+)\.(\d+)", specifier):
            oldest.append(((int(found[1]), int(found[2])), reason))
    return max(oldest, key=lambda pair: pair[0])
