"""uv chooses the version of each package once, on this computer, so that all machines get the same files.

The result holds for each Linux with the machines' oldest Python or a later one, so a release can also be installed on
a replaced or upgraded machine. The release stores uv's own result, from which the next deploy starts:

    # DIGEST OF THE INPUTS
    lock-version = "1.0"
    [[packages]]
    ...
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from packaging.utils import canonicalize_name
from packaging.version import Version
from uv import find_uv_bin

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.lock_files import LEFT_OUT, pylock_line
from litefs_django.deploy.packing.pip_format import (
    always_applies,
    hashes_in,
    is_option,
    may_apply,
    package_name,
    parse,
    relocate,
)
from litefs_django.deploy.packing.requirements import Requirements
from litefs_django.system.tested_versions import FIRST_UNTESTED

SERVER_LIMITS = tuple(f"{name}<{FIRST_UNTESTED[name]}" for name in ("gunicorn", "uvicorn", "uvicorn-worker"))
_WSGI_SERVER = ("gunicorn>=27",)
_ASGI_SERVER = (*_WSGI_SERVER, "uvicorn[standard]>=0.23", "uvicorn-worker>=0.2")
_ONLY_FOR_UV = ("-r", "-c", "--requirement", "--constraint", "--require-hashes")  # pip gets only the result
_INDEX_OPTIONS = ("-i", "--index-url", "--extra-index-url")
# All machines. uv writes this marker in the same order.
_LINUX = "implementation_name == 'cpython' and platform_python_implementation == 'CPython' and sys_platform == 'linux'"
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
# Packages whose wheels lack a library or a program that they need. Some fail only in the view that uses them.
_NEEDED_TO_RUN = {
    "cairocffi": ["libcairo2"],
    "pdf2image": ["poppler-utils"],
    "pytesseract": ["tesseract-ocr"],
    "python-magic": ["libmagic1"],
    "pyzbar": ["libzbar0"],
    "weasyprint": ["libharfbuzz-subset0", "libpango-1.0-0", "libpangoft2-1.0-0"],
}
# uv would build these packages to learn their dependencies, and this computer may lack the libraries for that.
_KNOWN_DEPENDENCIES: dict[str, list[str]] = {name: [] for name in (*_SOURCE_ONLY, "pysyncobj")} | {
    "gssapi": ["decorator"],
    "python-ldap": ["pyasn1>=0.3.7", "pyasn1-modules>=0.1.5"],
}


class Unresolved(DeployError):
    """uv could not look for versions, usually because an index does not answer."""


class _Conflict(DeployError):
    """No versions meet the requirements, or uv cannot get a package."""


class Target(NamedTuple):
    """A kind of machine."""

    python: Version
    architecture: str

    @classmethod
    def parse(cls, python: str, architecture: str) -> Target:
        """Ignore a suffix of the version, as in 3.15.0rc1 or 3.13.5+."""
        return cls(Version(re.split(r"[^\d.]", python)[0]), architecture)


@dataclass(frozen=True)
class Resolution:
    """The packages that the machines install for the site."""

    root: Path  # the directory to deploy
    lines: list[str]  # exactly those of the release's requirements.txt
    python: tuple[int, ...] = ()  # the oldest version for which the lines are complete
    pylock: str = ""  # uv's result; its URLs can have passwords

    @property
    def uses_project_files(self) -> bool:
        """True if pip reads other files of the project, which may change without these lines."""
        return _uses_project_files(self.lines)

    @property
    def packages(self) -> list[str]:
        """The Debian packages that these lines need, to be installed and to run."""
        packages: set[str] = set()
        for wanted in filter(may_apply, filter(None, map(parse, self.lines))):
            packages.update(_NEEDED_TO_RUN.get(wanted.name, ()))
            if wanted.name in _SOURCE_ONLY and not (wanted.url or "").endswith(".whl"):
                packages.update(_COMPILER, _SOURCE_ONLY[wanted.name])
        if any("git+" in line for line in self.lines):
            packages.add("git")
        return sorted(packages)

    def replaced_among(self, pylock: str) -> list[str]:
        """Return NAME==VERSION for each package in `pylock` that these lines install only in other versions."""
        pins = list(filter(None, map(parse, self.lines)))
        replaced = []
        for package in tomllib.loads(pylock)["packages"]:
            same = [pin for pin in pins if pin.name == canonicalize_name(package["name"])]
            if same and not any(pin.specifier.contains(package["version"], prereleases=True) for pin in same):
                replaced.append(f"{package['name']}=={package['version']}")
        return replaced


def _uses_project_files(lines: Sequence[str]) -> bool:
    return any(line.startswith((".", "--find-links .")) for line in lines)


class Resolver:
    """Runs uv in `copy`, a copy of the release's files, and writes its own files beside that directory."""

    def __init__(
        self, requirements: Requirements, copy: Path, targets: Collection[Target], environment: Mapping[str, str]
    ) -> None:
        self._requirements = requirements
        self._copy = copy
        self._python = min(target.python for target in targets)
        self._kinds = sorted({(target.python.major, target.python.minor, target.architecture) for target in targets})
        self._output = copy.with_name("pylock.toml")
        named = re.findall(r"\$\{(\w+)\}", "\n".join([*requirements.lines, *requirements.constraints]))
        # A package's build gets none of the site's other secrets.
        self._secrets = {name: environment[name] for name in named if environment.get(name)}
        self._variables = self._secrets | {
            name: value for name, value in environment.items() if name.startswith("PIP_")
        }

    def resolve(self, extras: Collection[str], *, is_asgi: bool, deployed: str = "") -> Resolution:
        """Keep the versions of the `deployed` pylock where the requirements allow it. Raise DeployError."""
        wanted = [needed for needed in own_package.requirements() if may_apply(needed, extras)]
        own = [str(needed).partition(";")[0] for needed in wanted]
        own += _ASGI_SERVER if is_asgi else _WSGI_SERVER
        requirements = self._requirements
        inputs = [requirements.lines, requirements.constraints, own, SERVER_LIMITS, self._kinds, self._variables]
        heading = f"# {hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()}\n"
        pylock = deployed
        if not deployed.startswith(heading) or _uses_project_files(requirements.lines):
            pylock = heading + self._compile_for_pythons(own, deployed)
        return Resolution(requirements.root, self._as_lines(pylock), self._python.release[:2], pylock)

    def _compile_for_pythons(self, own: Sequence[str], deployed: str) -> str:
        """Return uv's result for the machines' Pythons, and for later ones if all packages have files for those."""
        major, minor, _ = self._kinds[-1]
        present = f"python_full_version < '{major}.{minor + 1}' and "
        later = f"python_full_version >= '{major}.{minor + 1}' and "
        self._write_project(own, [present + _LINUX, later + _LINUX])
        with suppress(_Conflict):
            return self._compile_tested(deployed)
        self._write_project(own, [present + _LINUX])
        # A later Python tries the same packages. With the upper bound, pip would install none.
        pylock = self._compile_tested(deployed).replace(present, "")
        return pylock.replace(f"version == '{major}.{minor}.*'", f"version >= '{major}.{minor}'")

    def _write_project(self, own: Sequence[str], environments: Sequence[str]) -> None:
        """Write our requirements as a project, so that uv's explanations name it. JSON's lists are valid TOML."""
        kinds = [
            f"{_LINUX} and python_version == '{major}.{minor}' and platform_machine == '{architecture}'"
            for major, minor, architecture in self._kinds
        ]
        lines = ["[project]", 'name = "litefs-deploy"', 'version = "0"', f"dependencies = {json.dumps(own)}"]
        lines += [
            "[tool.uv]",
            f"environments = {json.dumps(environments)}",
            f"required-environments = {json.dumps(kinds)}",
        ]
        lines.append(f"exclude-dependencies = {json.dumps(LEFT_OUT)}")
        for name, dependencies in _KNOWN_DEPENDENCIES.items():
            lines += ["[[tool.uv.dependency-metadata]]", f'name = "{name}"', f"requires-dist = {dependencies}"]
        # These call a method that uvicorn 0.36 has removed, and do not declare that limit.
        for version in ("0.2.0", "0.3.0"):
            lines += ["[[tool.uv.dependency-metadata]]", 'name = "uvicorn-worker"', f'version = "{version}"']
            lines.append('requires-dist = ["gunicorn", "uvicorn<0.36"]')
        self._copy.with_name("pyproject.toml").write_text("\n".join(lines))

    def _compile_tested(self, deployed: str) -> str:
        """Return uv's result with tested versions of the server, except where the site needs later ones."""
        with suppress(_Conflict):
            return self._compile(SERVER_LIMITS, deployed)
        limits: list[str] = []
        pylock = self._compile(limits, deployed)
        for limit in SERVER_LIMITS:
            with suppress(_Conflict):
                pylock = self._compile([*limits, limit], deployed)
                limits.append(limit)
        return pylock

    def _compile(self, limits: Sequence[str], deployed: str) -> str:
        directory = self._copy.parent
        constraints = directory / "constraints.txt"
        constraints.write_text("\n".join([*self._requirements.constraints, *limits]), "utf-8")
        self._output.write_text(deployed or as_pylock([]), "utf-8")
        command = [find_uv_bin(), "pip", "compile", "-", f"--project={directory}", "--no-emit-package=litefs-deploy"]
        command += [f"--constraints={constraints}", f"--output-file={self._output}", "--quiet", "--color=never"]
        command += ["--universal", "--fork-strategy=fewest", f"--python-version={self._python}", "--no-header"]
        command += [f"--python={sys.executable}", "--no-sources"]
        if not deployed:
            command.append("--upgrade")
        environment = {**os.environ, **self._variables}
        lines = _with_options(self._requirements.lines, environment)
        # URLs with passwords stay out of the list of processes.
        text = "\n".join([*lines, f"litefs-deploy @ {directory.as_uri()}"])
        environment = self._uv_variables(lines) | environment
        ended = subprocess.run(
            command, input=text, cwd=self._copy, env=environment, capture_output=True, encoding="utf-8", check=False
        )
        if ended.returncode:
            reason = without_passwords(self._hide_secrets(ended.stderr.strip())).replace(f"{self._copy}/", "")
            source = self._requirements.source or "the site"
            kind = _Conflict if ended.returncode == 1 else Unresolved
            raise kind(
                f"uv cannot resolve the dependencies of {source} for the machines' Python {self._python}:\n{reason}\n"
                "If versions conflict, change yours, and update the lock file if you have one. This computer must "
                "reach each index and repository. For a private index, add to the environment file: "
                "PIP_EXTRA_INDEX_URL=https://USER:PASSWORD@HOST/PATH"
            )
        return self._output.read_text("utf-8")

    def _uv_variables(self, lines: Sequence[str]) -> dict[str, str]:
        """Return uv's variables, mostly for those of pip's options that it ignores in a file."""
        variables = {"UV_NO_WRAP": "1"}  # a line break in a URL would keep its password from being hidden
        if hosts := re.findall(r"^--trusted-host[=\s]+(\S+)", "\n".join(lines), re.MULTILINE):
            variables["UV_INSECURE_HOST"] = " ".join(hosts)
        if "--pre" in lines:
            variables["UV_PRERELEASE"] = "allow"
        # uv takes a package only from the first index that has its name. Hashes make that protection unnecessary.
        if self._requirements.has_all_hashes:
            variables["UV_INDEX_STRATEGY"] = "unsafe-first-match"
        return variables

    def _as_lines(self, pylock: str) -> list[str]:
        """Return the lines for pip: its options, the lock file's packages, and those that uv has added."""
        requirements = self._requirements
        options = [line for line in requirements.lines if is_option(line) and not line.startswith(_ONLY_FOR_UV)]
        locked = {wanted.name for wanted in map(parse, requirements.locked) if wanted and always_applies(wanted)}
        lines = [*options, *requirements.locked]
        for package in tomllib.loads(pylock)["packages"]:
            if package["name"] not in locked:
                lines += map(self._as_portable, pylock_line(package, self._given_hashes(package)))
        return list(dict.fromkeys(lines))

    def _given_hashes(self, package: Mapping[str, Any]) -> list[str]:
        """Return the hashes that the project's files have for this version. They replace those of the index."""
        for line in (*self._requirements.lines, *self._requirements.constraints):
            if hashes_in(line) and package_name(line) == package["name"]:
                wanted = parse(line)
                if not wanted or wanted.url or wanted.specifier.contains(package["version"], prereleases=True):
                    return hashes_in(line)
        return []

    def _as_portable(self, line: str) -> str:
        """Return a line of uv's without this computer's paths and the site's secrets."""
        line = re.sub(f" ; {_LINUX}(?= --|$)", "", line)
        return self._hide_secrets(relocate(line, self._copy.parent, self._copy))

    def _hide_secrets(self, text: str) -> str:
        """Replace the secret values by their variables. uv may have quoted some of their characters."""
        names = sorted(self._secrets, key=lambda name: -len(self._secrets[name]))
        patterns = ("".join(f"(?:{re.escape(c)}|%{ord(c):02X})" for c in self._secrets[name]) for name in names)
        values = re.compile("|".join(f"({pattern})" for pattern in patterns))

        def hide(url: re.Match[str]) -> str:
            return values.sub(lambda found: f"${{{names[(found.lastindex or 0) - 1]}}}", url[0])

        return re.sub(r"https?://\S+|(?<=://)\S+", hide, text) if names else text


def without_passwords(text: str) -> str:
    """Mask the user and the password in each HTTP URL, unless a variable holds them."""
    return re.sub(r"(https?://)(?![^\s/]*\$\{\w+\}@)[^\s/]+@", r"\1****@", text)


def as_pylock(installed: Sequence[Mapping[str, Any]]) -> str:
    """Return a pylock.toml from which uv takes the versions and commits of these packages of "pip inspect"."""
    lines = ['lock-version = "1.0"', 'created-by = "pip"', "" if installed else "packages = []"]
    for package in installed:
        values = {key: package["metadata"][key] for key in ("name", "version")}
        if vcs := package.get("direct_url", {}).get("vcs_info"):
            values |= {"vcs.type": vcs["vcs"], "vcs.url": package["direct_url"]["url"]}
            values |= {"vcs.commit-id": vcs["commit_id"], "vcs.requested-revision": vcs.get("requested_revision")}
        lines += ["[[packages]]", *(f"{key} = {json.dumps(value)}" for key, value in values.items() if value)]
    return "\n".join(lines)


def _with_options(lines: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Add the options for pip's variables, which uv ignores. Of the indexes, keep those that pip would use."""
    result = ["--no-index"] if variables.get("PIP_NO_INDEX", "").lower() in ("1", "on", "true", "yes") else []
    for option in ("index-url", "extra-index-url", "find-links", "trusted-host"):
        values = variables.get(f"PIP_{option.upper().replace('-', '_')}", "").split()
        result += [f"--{option} {value}" for value in values]
    for line in lines:
        if line.startswith(("-i", "--index-url")):  # it replaces all earlier ones
            result = [earlier for earlier in result if not earlier.startswith(_INDEX_OPTIONS)]
        result.append(line)
    return [line for line in result if "--no-index" not in result or not line.startswith(_INDEX_OPTIONS)]
