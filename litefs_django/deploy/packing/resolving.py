"""uv chooses the version of each package once, on this computer, so that all machines get the same files.

The result holds for each Linux with the release's Python, so a release can also be installed on a replaced machine
with another processor. The release stores uv's own result, from which the next deploy starts:

    # DIGEST OF THE INPUTS
    lock-version = "1.0"
    [[packages]]
    ...
"""

import hashlib
import json
import re
import tomllib
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packaging.utils import canonicalize_name
from packaging.version import Version

from litefs_django.deploy.packing import own_package
from litefs_django.deploy.packing.lock_files import LEFT_OUT, pylock_line
from litefs_django.deploy.packing.pip_format import (
    always_applies,
    hashes_in,
    may_apply,
    package_name,
    parse,
    relocate,
)
from litefs_django.deploy.packing.python_build import PythonBuild
from litefs_django.deploy.packing.uv_runner import Conflict, Uv
from litefs_django.system.extras import REQUIREMENTS
from litefs_django.system.tested_versions import FIRST_UNTESTED

SERVER_LIMITS = tuple(f"{name}<{FIRST_UNTESTED[name]}" for name in ("gunicorn", "uvicorn", "uvicorn-worker"))
_WSGI_SERVER = (REQUIREMENTS["gunicorn"],)
_ASGI_SERVER = (*_WSGI_SERVER, "uvicorn[standard]>=0.23", REQUIREMENTS["uvicorn_worker"])
# All machines. uv writes this marker in the same order.
_LINUX = "implementation_name == 'cpython' and platform_python_implementation == 'CPython' and sys_platform == 'linux'"
_COMPILER = ("gcc", "libc6-dev")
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


@dataclass(frozen=True)
class Resolution:
    """The packages that the machines install for the site."""

    root: Path  # the directory to deploy
    lines: list[str]  # exactly those of the release's requirements.txt
    python: PythonBuild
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
        if _without_wheels(self.pylock):  # such as lz4 on a new Python
            packages.update(_COMPILER)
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


def _without_wheels(pylock: str) -> set[str]:
    """Return the packages that the machines build from source, except one that is known to be plain Python."""
    packages = tomllib.loads(pylock).get("packages", ())
    return {package["name"] for package in packages if "sdist" in package and not package.get("wheels")} - {"pysyncobj"}


def _uses_project_files(lines: Sequence[str]) -> bool:
    return any(line.startswith((".", "--find-links .")) for line in lines)


class Resolver:
    """Chooses the packages for this Python. Each needs a file for each of the `architectures`."""

    def __init__(self, uv: Uv, python: PythonBuild, architectures: Collection[str]) -> None:
        self._uv = uv
        self._requirements = uv.requirements
        self._python = python
        self._architectures = sorted(architectures)
        self._machines = f"python_full_version == '{python.minor}.*' and {_LINUX}"
        self._output = uv.directory / "pylock.toml"

    def resolve(self, extras: Collection[str], *, is_asgi: bool, deployed: str = "") -> Resolution:
        """Keep the versions of the `deployed` pylock where the requirements allow it. Raise DeployError."""
        wanted = [needed for needed in own_package.requirements() if may_apply(needed, extras)]
        own = [str(needed).partition(";")[0] for needed in wanted]
        own += _ASGI_SERVER if is_asgi else _WSGI_SERVER
        requirements = self._requirements
        inputs = [requirements.lines, requirements.constraints, own, SERVER_LIMITS, self._uv.variables]
        inputs += [self._python.version, self._architectures]
        heading = f"# {hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()}\n"
        pylock = deployed
        if not deployed.startswith(heading) or _uses_project_files(requirements.lines):
            self._write_project(own)
            pylock = self._compile_tested(deployed)
            # A version that predates this Python has no wheel for it, and its build may need any library.
            if deployed and (stale := _without_wheels(pylock) - _without_wheels(deployed)):
                pylock = self._compile_tested(deployed, stale)
            pylock = heading + pylock
        return Resolution(requirements.root, self._as_lines(pylock), self._python, pylock)

    def _write_project(self, own: Sequence[str]) -> None:
        """Write our requirements as a project, so that uv's explanations name it. JSON's lists are valid TOML."""
        kinds = [f"{self._machines} and platform_machine == '{architecture}'" for architecture in self._architectures]
        lines = ["[project]", 'name = "litefs-deploy"', 'version = "0"', f"dependencies = {json.dumps(own)}"]
        lines += [
            "[tool.uv]",
            f"environments = {json.dumps([self._machines])}",
            f"required-environments = {json.dumps(kinds)}",
        ]
        lines.append(f"exclude-dependencies = {json.dumps(LEFT_OUT)}")
        for name, dependencies in _KNOWN_DEPENDENCIES.items():
            lines += ["[[tool.uv.dependency-metadata]]", f'name = "{name}"', f"requires-dist = {dependencies}"]
        # These call a method that uvicorn 0.36 has removed, and do not declare that limit.
        for version in ("0.2.0", "0.3.0"):
            lines += ["[[tool.uv.dependency-metadata]]", 'name = "uvicorn-worker"', f'version = "{version}"']
            lines.append('requires-dist = ["gunicorn", "uvicorn<0.36"]')
        (self._uv.directory / "pyproject.toml").write_text("\n".join(lines))

    def _compile_tested(self, deployed: str, upgraded: Collection[str] = ()) -> str:
        """Return uv's result with tested versions of the server, except where the site needs later ones."""
        with suppress(Conflict):
            return self._compile(SERVER_LIMITS, deployed, upgraded)
        limits: list[str] = []
        pylock = self._compile(limits, deployed, upgraded)
        for limit in SERVER_LIMITS:
            with suppress(Conflict):
                pylock = self._compile([*limits, limit], deployed, upgraded)
                limits.append(limit)
        return pylock

    def _compile(self, limits: Sequence[str], deployed: str, upgraded: Collection[str]) -> str:
        directory = self._uv.directory
        constraints = directory / "constraints.txt"
        constraints.write_text("\n".join([*self._requirements.constraints, *limits]), "utf-8")
        self._output.write_text(deployed or as_pylock([]), "utf-8")
        version = Version(self._python.version).base_version
        arguments = ["compile", "-", "--no-emit-package=litefs-deploy", f"--constraints={constraints}", "--no-header"]
        arguments += [f"--output-file={self._output}", "--universal", "--fork-strategy=fewest"]
        arguments += [f"--python-version={version}", *(() if deployed else ["--upgrade"])]
        arguments += [f"--upgrade-package={name}" for name in upgraded]
        lines = [*self._requirements.lines, f"litefs-deploy @ {directory.as_uri()}"]
        source = self._requirements.source or "the site"
        self._uv.pip(arguments, lines, f"resolve the dependencies of {source} for the machines' Python {version}")
        return self._output.read_text("utf-8")

    def _as_lines(self, pylock: str) -> list[str]:
        """Return the lines for pip: its options, the lock file's packages, and those that uv has added."""
        requirements = self._requirements
        locked = {wanted.name for wanted in map(parse, requirements.locked) if wanted and always_applies(wanted)}
        lines = [*self._uv.options, *requirements.locked]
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
        line = re.sub(rf" ; python_full_version (== '[\d.]+\*'|< '3\.\d+') and {_LINUX}(?= --|$)", "", line)
        return self._uv.hide_secrets(relocate(line, self._uv.directory, self._uv.copy))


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
