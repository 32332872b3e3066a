"""A deploy installs tested versions of the server, unless the site needs later ones."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from importlib import metadata
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.packing.requirements import SERVER_LIMITS, find_requirements
from tests.support.machine import ROOT
from tests.support.variants import exhaustive
from tests.unit.deploy.disk import write

SERVERS = ("gunicorn", "uvicorn", "uvicorn_worker")
# Installing pip itself would take seconds.
QUICK_VENV = f"""
    {sys.executable} -m venv --without-pip "$1"
    printf '#!/bin/sh\\nexec {sys.executable} -m pip --python %s "$@"' "$1" > "$1/bin/pip"
    chmod +x "$1/bin/pip"
    true"""


@pytest.mark.parametrize("limit", SERVER_LIMITS)
def test_the_tests_run_the_last_version_below_the_limit(limit: str) -> None:
    name = Requirement(limit).name
    tested = Version(metadata.version(name))
    following = str(tested.major + 1) if tested.major else f"0.{tested.minor + 1}"
    assert limit == f"{name}<{following}"
    assert f"`{limit}`" in (ROOT / "docs/reference/dependencies.md").read_text()


@pytest.mark.parametrize("line", ["gunicorn==99", "Gunicorn[gevent]>=99", "gunicorn~=99.0", "-c limits.txt"])
def test_a_pin_lifts_only_its_own_limit(tmp_path: Path, line: str) -> None:
    found = find_requirements(write(tmp_path, {"requirements.txt": line, "limits.txt": "gunicorn==99"}))
    assert [Requirement(each).name for each in found.server_limits] == ["uvicorn", "uvicorn-worker"]
    assert found.conflicts([], is_asgi=True) == []


def make_wheel(directory: Path, name: str, version: str, *requirements: str) -> str:
    path = directory / f"{name}-{version}-py3-none-any.whl"
    fields = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    fields += [f"Requires-Dist: {each}" for each in requirements]
    with ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}-{version}.dist-info/METADATA", "\n".join(fields))
        wheel.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{name}-{version}.dist-info/RECORD", "")
    return path.name


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("text", "untested"),
    [
        ("uvicorn\nneeds-any", []),
        ("uvicorn\nneeds-later", ["gunicorn"]),
        exhaustive("uvicorn-worker==99", ["uvicorn_worker"]),
        exhaustive("./gunicorn-99-py3-none-any.whl", ["gunicorn"]),
        exhaustive("-c limits.txt", ["uvicorn"]),
        exhaustive("gunicorn==99; python_version < '3'", []),
    ],
)
def test_install(tmp_path: Path, text: str, untested: list[str]) -> None:
    """The real script and pip, with empty packages."""
    template = '{% extends "install" %}{% block python %}' + QUICK_VENV + "{% endblock %}"
    files = {"requirements.txt": text, "limits.txt": "uvicorn==99", "litefs_deploy/install": template}
    site = write(tmp_path / "site", files)
    for name in SERVERS:
        make_wheel(site, name, metadata.version(name))
        make_wheel(site, name, "99")
    make_wheel(site, "needs_any", "1", "gunicorn")
    make_wheel(site, "needs_later", "1", "gunicorn>=99")
    requirements = find_requirements(site)
    values = {
        "requirements": requirements,
        "servers": shlex.join(requirements.servers(is_asgi=True)),
        "wheel": make_wheel(tmp_path, "litefs_django", "1"),
    }
    write(tmp_path, {"install": render(site, "install", values), "requirements.txt": "\n".join(requirements.lines)})
    offline = os.environ | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(site)}
    subprocess.run(["sh", tmp_path / "install", tmp_path / "venv"], env=offline, check=True)
    installed = {path.stem for path in (tmp_path / "venv").rglob("*.dist-info")}
    for name in SERVERS:
        version = "99" if name in untested else metadata.version(name)
        assert f"{name}-{version}" in installed


def test_the_pip_of_debian_12_names_no_constraint_for_an_extra(tmp_path: Path) -> None:
    """Its message for a package that requires uvicorn[standard]>=99, if a limit excludes that version."""
    pip = """#!/bin/sh
        for last; do :; done
        if grep -qs '^uvicorn<' "$last"; then
            echo 'ERROR: No matching distribution found for uvicorn[standard]>=99' >&2
            exit 1
        fi"""
    venv = write(tmp_path / "venv", {"bin/pip": pip, "bin/python": "#!/bin/sh"})
    for program in (venv / "bin").iterdir():
        program.chmod(0o755)
    template = '{% extends "install" %}{% block python %}true{% endblock %}'
    site = write(tmp_path / "site", {"requirements.txt": "needs-later", "litefs_deploy/install": template})
    values = {"requirements": find_requirements(site), "servers": "gunicorn", "wheel": "own.whl"}
    write(tmp_path, {"install": render(site, "install", values)})
    subprocess.run(["sh", tmp_path / "install", venv], check=True)
    limits = (venv / "server-limits.txt").read_text().split()
    assert [Requirement(limit).name for limit in limits] == ["gunicorn", "uvicorn-worker"]
