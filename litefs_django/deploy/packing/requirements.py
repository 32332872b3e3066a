"""The site's dependencies, as one file for pip."""

from __future__ import annotations

import re
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import django

from litefs_django._litefs.system.paths import exists
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.own_package import PACKAGE

_FILES = ("uv.lock", "requirements.txt", "pyproject.toml")
# The machines get litefs_django from this computer, and need no Go.
_LEFT_OUT = re.compile(r"(litefs[-_.]django|go[-_.]bin)(?![\w.-])|.*[#&]egg=litefs[-_]django(?![\w.-])", re.IGNORECASE)
_INCLUDE = re.compile(r"(?:-(?P<short>[rc])\s*|--(?P<long>requirement|constraint)[=\s]+)(?P<path>(?!https?:).+)")
_LOCAL = re.compile(r"(?:(?:-e|--editable|-f|--find-links)[=\s]*)?(?P<path>\.\S*|[\w-]+/\S*)|-c .*")
_VERSIONED = re.compile(r"(?P<name>[\w.-]+)(\[.*\])?\s*(==|~=|>=)\s*(?P<version>\d+\.\d+)[^;]*")
_OLDEST_PYTHON = (3, 11)


@dataclass(frozen=True)
class Requirements:
    """`root` is the directory to deploy, and `source` the file in it that names the dependencies; "" without one."""

    root: Path
    source: str
    lines: list[str]
    python: tuple[int, ...]
    python_reason: str

    @property
    def uses_project_files(self) -> bool:
        """True if pip reads other files of the project, which may change without these lines."""
        return any(_LOCAL.fullmatch(line) for line in self.lines)


def find_requirements(project: Path) -> Requirements:
    """Look beside manage.py, then in the directories above it that belong to the same git repository."""
    directories = [project, *project.parents]
    last = next((index for index, each in enumerate(directories) if exists(each / ".git")), 0)
    candidates = (directory / name for directory in directories[: last + 1] for name in _FILES)
    path = next((each for each in candidates if each.is_file() and _names_dependencies(each)), None)
    root = project if path is None else path.parent
    lines = ["django~={}.{}.0".format(*django.VERSION)] if path is None else list(_read(path))
    checkout = str(PACKAGE.parent)
    lines = [line for line in lines if not _LEFT_OUT.match(line) and line.removeprefix("-e ") != checkout]
    # Later releases share the environment, so it must not refer to the files of this one.
    lines = [re.sub(r"^(-e|--editable)[=\s]*", "", line) if _LOCAL.fullmatch(line) else line for line in lines]
    python, reason = max(_oldest_pythons(root, lines), key=lambda pair: pair[0])
    return Requirements(root, path.name if path else "", lines, python, reason)


def _names_dependencies(path: Path) -> bool:
    if path.name != "pyproject.toml":
        return True
    content = _read_toml(path)
    if "dependencies" in content.get("project", {}):
        return True
    if "poetry" in content.get("tool", {}) or "dependencies" in content.get("project", {}).get("dynamic", ()):
        raise DeployError(f"{path} has no list [project] dependencies. Export the dependencies to requirements.txt.")
    return False


def _read(path: Path) -> Iterator[str]:
    if path.name == "pyproject.toml":
        if set(_uv_settings(path).get("sources", ())) - {"litefs-django"} or "index" in _uv_settings(path):
            raise DeployError(f'{path} names sources that only uv reads. Run "uv lock", and commit uv.lock.')
        return map(str, _read_toml(path)["project"]["dependencies"])
    return _lines(_export(path) if path.name == "uv.lock" else _read_text(path), [path])


def _uv_settings(pyproject: Path) -> dict[str, Any]:
    return dict(_read_toml(pyproject).get("tool", {}).get("uv", {}))


def _export(lock: Path) -> str:
    command = ["uv", "export", "--frozen", "--no-default-groups", "--no-emit-project", "--no-editable"]
    # pip cannot check packages from git or a directory. But a public package must not replace a private one.
    command += [] if "index" in _uv_settings(lock.with_name("pyproject.toml")) else ["--no-hashes"]
    try:
        ended = subprocess.run(command, cwd=lock.parent, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise DeployError(f"Reading {lock} needs uv, which is not on PATH. Install it.") from None
    if ended.returncode:
        raise DeployError(f"uv cannot export {lock}:\n{ended.stderr.strip()}")
    return ended.stdout


def _lines(text: str, files: list[Path]) -> Iterator[str]:
    """Yield the lines of the last of `files`, without comments, and with those of the files that it includes."""
    for raw in text.replace("\\\n", " ").splitlines():
        line = re.sub(r"(^|\s)#.*", "", raw).strip()
        if (include := _INCLUDE.fullmatch(line)) is None:
            yield from filter(None, [line])
            continue
        path, root = (files[-1].parent / include["path"]).resolve(), files[0].parent.resolve()
        if (include["short"] or include["long"]).startswith("r"):
            yield from () if path in files else _lines(_read_text(path), [*files, path])
        elif path.is_relative_to(root):
            yield f"-c {(Path('site') / path.relative_to(root)).as_posix()}"  # relative to the file for pip
        else:
            raise DeployError(f"{files[-1]} names {path}, which is outside of the project. Move it into {root}.")


def _read_text(path: Path) -> str:
    try:
        data = path.read_bytes()
        # "pip freeze" in PowerShell writes UTF-16.
        return data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig").replace("\r\n", "\n")
    except (OSError, UnicodeError) as error:
        raise DeployError(f"{path} cannot be read: {getattr(error, 'strerror', error)}.") from error


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(_read_text(path))
    except tomllib.TOMLDecodeError as error:
        raise DeployError(f"{path} is not valid TOML: {error}.") from error


def _oldest_pythons(root: Path, lines: list[str]) -> Iterator[tuple[tuple[int, ...], str]]:
    """Yield the oldest Python that something needs, and its name, as far as this computer knows."""
    yield _OLDEST_PYTHON, "litefs_django"
    specifiers = {}
    if (path := root / "pyproject.toml").is_file():
        specifiers["requires-python in pyproject.toml"] = str(
            _read_toml(path).get("project", {}).get("requires-python")
        )
    for wanted in filter(None, map(_VERSIONED.fullmatch, lines)):
        with suppress(metadata.PackageNotFoundError):
            installed = metadata.metadata(wanted["name"])
            if f"{installed['Version']}.".startswith(f"{wanted['version']}."):
                specifiers[f"{wanted['name']} {wanted['version']}"] = str(installed.json.get("requires_python"))
    for name, specifier in specifiers.items():
        if found := re.search(r"(?:>=|~=|==)\s*(\d+)\.(\d+)", specifier):
            yield (int(found[1]), int(found[2])), name
