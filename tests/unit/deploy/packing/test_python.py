"""Which Python the machines get. The real uv reads lists of builds that these tests write."""

import hashlib
import json
import subprocess
import sys
from dataclasses import replace
from datetime import date
from importlib import metadata
from pathlib import Path
from zipfile import ZipFile, ZipInfo

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.packing import wanted_python
from litefs_django.deploy.packing.python_build import VARIABLES, PythonBuild, choose_build, describe_age
from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.packing.requirements import find_requirements
from litefs_django.deploy.packing.uv_runner import Uv
from litefs_django.deploy.packing.wanted_python import find_wanted_python
from tests.support.python_builds import entry
from tests.support.requirements import require_program
from tests.unit.deploy.checkout import FIRST, VERBOSE, Checkout
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import PYTHON, offline_variables, wheel

BUILDS = ("3.14.2", "3.14.10", "3.15.0", "3.15.1")


def list_of(directory: Path, *versions: str) -> str:
    entries = {}
    for version in versions:
        entries |= entry(version, f"file:///cpython-{version}%2B20260101-linux.tar.gz")
    return str(write(directory, {"pythons.json": json.dumps(entries)}) / "pythons.json")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    variables = offline_variables(tmp_path / "index") | {"UV_PYTHON_DOWNLOADS_JSON_URL": list_of(tmp_path, *BUILDS)}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(wanted_python, "_this_computer", lambda: "3.14")
    return write(tmp_path / "temporary/site", {"requirements.txt": "", ".git/HEAD": ""})


def choose(site: Path, pin: str = "", requires: str = "", **environment: str) -> PythonBuild:
    write(site, {".python-version": pin} if pin else {})
    write(site, {"pyproject.toml": f'[project]\nrequires-python = "{requires}"'} if requires else {})
    return choose_build(Uv(find_requirements(site), site, environment), find_wanted_python(site))


@pytest.mark.parametrize(
    ("pin", "requires", "version"),
    [
        ("", "", "3.14.10"),
        ("", ">=3.10", "3.14.10"),
        ("", ">=3.15", "3.15.1"),
        ("", "==3.14.*, <3.14.5", "3.14.2"),
        ("3.15\n", ">=3.14", "3.15.1"),
        ("\ufeff# why\r\n\r\n 3.15.0 \r\n3.14\r\n", "", "3.15.0"),
        ("cpython@3.15", "", "3.15.1"),
        ("cpython-3.15.0-macos-aarch64-none", "", "3.15.0"),
        ("3.15.0/envs/shop", "", "3.15.0"),
        (">=3.15", ">=3.10", "3.15.1"),
        ("shop-test", "", "3.14.10"),
    ],
)
def test_the_version(site: Path, pin: str, requires: str, version: str) -> None:
    assert choose(site, pin, requires).name == f"{version}+20260101"


@pytest.mark.parametrize(
    ("pin", "requires", "reason"),
    [
        ("3.13", "", "needs 3.14 or later"),
        ("", "~=3.12.0", "needs 3.14 or later"),
        ("3.14", ">=3.15", "Change one"),
        ("3.14.1", ">=3.14.2", "Change one"),
        ("3.14t", "", "only the standard CPython"),
        ("pypy@3.14", "", "only the standard CPython"),
        ("3.14.x", "", "no version"),
        ('"3.14"', "", "no version"),
        ("", "new", "invalid"),
        ("3.14.3", "", 'no build .* "==3.14.3". Write 3.14 '),
        ("3.19", "", "no build .* Write 3.15 "),
    ],
)
def test_refusals(site: Path, pin: str, requires: str, reason: str) -> None:
    with pytest.raises(DeployError, match=reason):
        choose(site, pin, requires)


@pytest.mark.parametrize("text", ["^3.15", "~3.15", "~3.15.1", "3.15", ">=3.15 <4", "~3.9 || ^3.15", "3.15.*"])
def test_the_forms_of_poetry(site: Path, text: str) -> None:
    write(site, {"pyproject.toml": f'[tool.poetry.dependencies]\npython = "{text}"'})
    assert choose(site).version == "3.15.1"


def test_the_nearest_file_counts(site: Path) -> None:
    write(site, {".python-version": "3.14", "src/.python-version": "3.15", "other/manage.py": ""})
    assert [find_wanted_python(site / name).minor for name in ("src", "other")] == ["3.15", "3.14"]


@pytest.mark.parametrize("variable", ["UV_NO_MANAGED_PYTHON=1", "UV_PYTHON_PREFERENCE=only-system"])
def test_a_computer_that_avoids_the_pythons_of_uv(site: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setenv(*variable.split("="))
    assert choose(site).version == "3.14.10"


def test_the_list_of_the_environment_file(site: Path, tmp_path: Path) -> None:
    assert choose(site, UV_PYTHON_DOWNLOADS_JSON_URL=list_of(tmp_path / "own", "3.14.3")).version == "3.14.3"


def fake_uv(directory: Path, version: str, script: str) -> Path:
    path = wheel(directory, "uv", version)
    program = ZipInfo(f"uv-{version}.data/scripts/uv")
    program.external_attr = 0o100755 << 16
    with ZipFile(path, "a") as file:
        file.writestr(program, f"#!/bin/sh\n{script}")
    return path


def digest(path: Path) -> str:
    return f"sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}"


def test_a_newer_uv_knows_a_newer_patch(site: Path, tmp_path: Path) -> None:
    assert choose(site).uv == metadata.version("uv")
    listed = {"version": "3.14.20", "implementation": "cpython", "variant": "default", "os": "linux", "libc": "gnu"}
    newer = fake_uv(tmp_path / "index", "99", f"echo '{json.dumps([listed | {'url': ''}])}'")
    assert choose(site) == PythonBuild(version="3.14.20", uv="99", uv_hashes=[digest(newer)])


@pytest.mark.usefixtures("site")
def test_an_old_build() -> None:
    newest = replace(PYTHON, version="3.14.10")
    assert "3.14.10 is out" in describe_age(PYTHON, date(2026, 1, 2))
    assert describe_age(newest, date(2026, 4, 30)) == ""
    assert "over 120 days ago" in describe_age(newest, date(2026, 5, 2))


@pytest.mark.slow
def test_a_deploy_keeps_the_build_until_an_update(checkout: Checkout, tmp_path: Path) -> None:
    minor = "{}.{}".format(*sys.version_info)
    variables = {"UV_PYTHON_DOWNLOADS_JSON_URL": list_of(tmp_path, f"{minor}.1", f"{minor}.2", "3.19.0")}

    def build(*options: str) -> str:
        result = checkout.deploy(*FIRST, "--dry-run", VERBOSE, *options, **variables)
        assert ("the checks on this computer use" in result.stdout) == (checkout.path / ".python-version").exists()
        return result.file("install-python").partition("/pythons/")[2].split()[0]

    checkout.pretend_deployed()
    ssh = checkout.machine / "ssh"
    ssh.write_text(ssh.read_text().replace('"venv": "",', f'"venv": "", "python": {{"version": "{minor}.1"}},'))
    assert build() == f"{minor}.1"
    assert build("--update-requirements") == f"{minor}.2+20260101"
    checkout.add({".python-version": "3.19"})
    assert build() == "3.19.0+20260101"


@pytest.mark.slow
def test_a_wrong_version_is_the_only_refusal(checkout: Checkout) -> None:
    caches = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": "redis://localhost"}}
    checkout.add({".python-version": "3.12", "shop/settings.py": f"CACHES = {caches}"})
    result = checkout.deploy(*FIRST, "--noinput")
    assert ".python-version" in result.refusal
    assert not result.errors
    assert not (checkout.path / "litefs_settings.py").exists()


def install(release: Path, python: PythonBuild, sent: Path) -> subprocess.CompletedProcess[str]:
    """Run templates/install-python. The site's user sends this file as uv."""
    layout = {"PYTHONS": release / "pythons", "ENVIRONMENT": release / "environment"}
    values = {"python": python, "python_variables": VARIABLES, "layout": layout}
    environment = "export UV_PYTHON_INSTALL_MIRROR='a b' LD_PRELOAD=own PATH=own name=HOME"
    script = render(release, "install-python", values)
    write(release, {"install-python": script, "environment": environment, "run": f"#!/bin/sh\ncat {sent}"})
    (release / "run").chmod(0o755)
    return subprocess.run(["bash", release / "install-python"], capture_output=True, text=True)


def test_root_runs_only_the_chosen_uv_and_without_the_sites_variables(tmp_path: Path) -> None:
    require_program("/usr/bin/python3")
    script = f"env > {tmp_path}/env; bin=$5/cpython-3.14.1-linux/bin; mkdir -p $bin; touch $5/.lock $bin/python3"
    real = fake_uv(tmp_path, "1", script)
    python = replace(PYTHON, uv_hashes=["sha256:0", digest(real)])
    assert "another file of uv" in install(tmp_path, python, fake_uv(tmp_path, "2", script)).stderr
    assert not (tmp_path / "env").exists()

    assert install(tmp_path, python, real).stderr == ""
    variables = dict(line.split("=") for line in (tmp_path / "env").read_text().splitlines())
    assert (variables["UV_PYTHON_INSTALL_MIRROR"], variables["UV_PYTHON_CPYTHON_BUILD"]) == ("a b", "20260101")
    assert "own" not in variables.values()
    assert (tmp_path / "pythons" / python.name / "python").is_file()
    assert install(tmp_path, python, tmp_path / "missing").returncode == 0
