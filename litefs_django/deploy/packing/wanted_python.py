"""The version of Python that a project asks for. python_build.py finds a build of it."""

import re
import sys
from dataclasses import dataclass
from pathlib import Path

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import Version

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.declarations import Pyproject
from litefs_django.deploy.packing.dependency_files import choose, directories
from litefs_django.deploy.packing.pip_format import read_text, split_lines

PIN_FILE = ".python-version"
_OLDEST = 14  # the minor version in python_requires of setup.cfg
_MINORS = range(_OLDEST, _OLDEST + 10)
# As uv and pyenv write it: 3.15, 3.15.1, cpython@3.15 or cpython-3.15.1-macos-aarch64-none.
_PIN = re.compile(r"(?:c?python[@-]?)?(?P<version>\d+\.\d+(?:\.\d+(?:(?:a|b|rc)\d+)?)?)(?:[-/].*)?")
_OTHER_KIND = re.compile(r"(pypy|graalpy|pyodide)|\S*(\dt\b|\+freethreaded)")


@dataclass(frozen=True, kw_only=True)
class WantedPython:
    minor: str  # like "3.15"
    patches: SpecifierSet  # which of its versions the project allows
    source: str  # what has decided it, for messages

    def allows(self, version: str) -> bool:
        return version.startswith(f"{self.minor}.") and self.patches.contains(version, prereleases=True)

    @property
    def is_this_computers(self) -> bool:
        return self.minor == _this_computer()


def find_wanted_python(project: Path) -> WantedPython:
    """Take .python-version, or else this computer's version as far as pyproject.toml allows it. Raise DeployError."""
    pyproject = Pyproject(choose(project)[0])
    allowed = required = _read_allowed(pyproject)
    path, request = _read_pin(project)
    if request.startswith(("<", ">", "=", "~")):
        allowed = required & _parse_range(request, path)
    if found := _PIN.fullmatch(request):
        version = Version(found["version"])
        minor = f"{version.major}.{version.minor}"
        patches = allowed & f"=={version}" if len(version.release) > 2 else allowed
        if version.release < (3, _OLDEST):
            raise DeployError(f"{path} has Python {version}, but litefs_django needs 3.{_OLDEST} or later. Change it.")
        if not (allowed.contains(version, prereleases=True) if len(version.release) > 2 else _admits(allowed, minor)):
            raise DeployError(f'{path} has Python {version}, but {pyproject.path} requires "{allowed}". Change one.')
        return WantedPython(minor=minor, patches=patches, source=PIN_FILE)
    if _admits(allowed, _this_computer()):
        return WantedPython(minor=_this_computer(), patches=allowed, source="this computer")
    source = path if _admits(required, _this_computer()) else pyproject.path
    for number in _MINORS:
        if _admits(allowed, f"3.{number}"):
            return WantedPython(minor=f"3.{number}", patches=allowed, source=source.name)
    raise DeployError(
        f'{source} requires Python "{allowed}", but litefs_django needs 3.{_OLDEST} or later. Allow that '
        "version there, and update the lock file if you have one."
    )


def _this_computer() -> str:
    return "{}.{}".format(*sys.version_info)


def _admits(allowed: SpecifierSet, minor: str) -> bool:
    return any(allowed.contains(f"{minor}.{patch}") for patch in range(100))


def _read_pin(project: Path) -> tuple[Path, str]:
    """Return the nearest file and its first line; "" without one."""
    path = next((each / PIN_FILE for each in directories(project) if (each / PIN_FILE).is_file()), None)
    if path is None:
        return project / PIN_FILE, ""
    request = next(iter(split_lines(read_text(path))), "").strip().lower()
    fix = f"Write only its number, like {_this_computer()}."
    if _OTHER_KIND.match(request):
        raise DeployError(f'{path} has "{request}", but the machines run only the standard CPython. {fix}')
    # Other texts may name a virtual environment of pyenv.
    if re.match(r"""["'v]?\d(?!$)""", request) and not _PIN.fullmatch(request):
        raise DeployError(f'{path} has "{request}", which is no version. {fix}')
    return path, request


def _read_allowed(pyproject: Pyproject) -> SpecifierSet:
    text = str(pyproject.get("project.requires-python") or "")
    if not text and (poetry := pyproject.get("tool.poetry.dependencies.python")):
        # Poetry's own forms. Of alternatives, the last is the newest.
        text = re.sub(r"\^\s*", ">=", str(poetry).split("|")[-1].strip()).strip("*")
        text = re.sub(r"^~?(\d+\.\d+)\.?$", r"==\1.*", text)
        text = re.sub(r"^~(?=\d)", "~=", text)
        text = re.sub(r"^(?=\d)", "==", re.sub(r"(?<=\d) +(?=[<>!])", ",", text))
    return _parse_range(text, pyproject.path)


def _parse_range(text: str, path: Path) -> SpecifierSet:
    try:
        return SpecifierSet(text)
    except InvalidSpecifier:
        raise DeployError(f'{path} has the invalid range "{text}" for Python. Write ">=3.{_OLDEST}".') from None
