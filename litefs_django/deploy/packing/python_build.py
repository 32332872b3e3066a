"""The one build of Python that all machines get. Each version of uv has a fixed list of builds, with their hashes."""

import json
import os
import re
import subprocess
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date, timedelta
from importlib import metadata
from urllib.parse import unquote

from packaging.version import Version
from uv import find_uv_bin

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing.uv_runner import Unresolved, Uv, without_passwords
from litefs_django.deploy.packing.wanted_python import PIN_FILE, WantedPython

# Root's uv gets only these variables of the environment file. With others, it could run the site's code.
VARIABLES = ("UV_PYTHON_INSTALL_MIRROR", "UV_PYTHON_DOWNLOADS_JSON_URL", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY")
_UV = "uv>=0.14"
_PREFERENCES = ("UV_NO_MANAGED_PYTHON", "UV_PYTHON_PREFERENCE")  # these hide the builds, and are for this computer
_KIND = {"implementation": "cpython", "variant": "default", "os": "linux", "libc": "gnu"}
_OLD = timedelta(days=120)  # Python has a patch every two months


@dataclass(frozen=True, kw_only=True)
class PythonBuild:
    """A part of release.json."""

    version: str
    build: str = ""  # its date, like "20261215". A list other than uv's own may have none.
    uv: str = ""  # the version whose list has it
    uv_hashes: Sequence[str] = ()  # of that version's files, like "sha256:..."

    @property
    def minor(self) -> str:
        return ".".join(self.version.split(".")[:2])

    @property
    def name(self) -> str:
        return f"{self.version}+{self.build}" if self.build else self.version


def choose_build(uv: Uv, wanted: WantedPython) -> PythonBuild:
    """Return the newest build that the project allows, from the list of the index's newest uv. Raise DeployError."""
    output = uv.directory / "pylock.uv.toml"
    arguments = ["compile", "-", "--universal", "--upgrade", "--only-binary=uv", f"--output-file={output}"]
    task = "get the newest uv, which installs the machines' Python"
    uv.pip(arguments, [*uv.options, _UV], task)
    (package,) = tomllib.loads(output.read_text("utf-8"))["packages"]
    program = find_uv_bin()
    if package["version"] != metadata.version("uv"):
        target = uv.directory / "uv"
        uv.pip(["install", "--requirements=-", f"--target={target}"], [*uv.options, f"uv=={package['version']}"], task)
        program = str(target / "bin/uv")
    variables = {name: uv.environment[name] for name in VARIABLES if name in uv.environment and "PROXY" not in name}
    build = _newest_allowed(_list_builds(program, variables), wanted)
    hashes = sorted(f"sha256:{wheel['hashes']['sha256']}" for wheel in package["wheels"])
    return replace(build, uv=package["version"], uv_hashes=hashes)


def _list_builds(program: str, variables: Mapping[str, str], *options: str) -> list[PythonBuild]:
    """Return the builds for Linux that this uv knows, the newest first. Raise Unresolved."""
    command = [program, "python", "list", "--only-downloads", "--all-versions", "--all-platforms", "--all-arches"]
    command += ["--output-format=json", "--no-config", "--color=never", *options]
    inherited = {name: value for name, value in os.environ.items() if name not in _PREFERENCES}
    ended = subprocess.run(command, env={**inherited, **variables}, capture_output=True, encoding="utf-8", check=False)
    if ended.returncode:
        raise Unresolved(f"uv cannot list its builds of Python:\n{without_passwords(ended.stderr.strip())}")
    builds = set()
    for entry in json.loads(ended.stdout):
        if all(entry[key] == value for key, value in _KIND.items()):
            day = re.search(r"\+(\d{8})-", unquote(entry["url"]))
            builds.add(PythonBuild(version=entry["version"], build=day[1] if day else ""))
    return sorted(builds, key=lambda build: (Version(build.version), build.build), reverse=True)


def _newest_allowed(builds: Sequence[PythonBuild], wanted: WantedPython) -> PythonBuild:
    for build in builds:
        if wanted.allows(build.version):
            return build
    same = [build for build in builds if build.minor == wanted.minor]
    others = same or [build for build in builds if not Version(build.version).is_prerelease]
    limit = f' that meets "{wanted.patches}"' if same else ""
    fix = f"Write {others[0].minor} into {PIN_FILE}." if others else "Check the list in UV_PYTHON_DOWNLOADS_JSON_URL."
    raise DeployError(f"uv has no build of Python {wanted.minor} ({wanted.source}){limit}. {fix}")


def describe_age(python: PythonBuild, today: date) -> str:
    """Return why the build counts as old, or "". This computer's uv may be just as old, so the date counts, too."""
    with suppress(Unresolved):
        for build in _list_builds(find_uv_bin(), {}, "--offline"):
            if build.minor == python.minor and Version(build.version) > Version(python.version):
                return f"The site runs Python {python.version}, but {build.version} is out."
    if python.build and python.build < f"{today - _OLD:%Y%m%d}":
        return f"The site's Python {python.version} was built over {_OLD.days} days ago."
    return ""
