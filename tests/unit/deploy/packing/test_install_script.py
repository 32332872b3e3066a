"""templates/install, with the real pip and a directory of empty packages."""

import hashlib
import os
import shutil
import subprocess
import venv
from importlib.metadata import distribution
from pathlib import Path

import pytest

from litefs_django.deploy.packing.rendering import render
from litefs_django.deploy.packing.resolving import Resolution
from tests.unit.deploy.disk import write
from tests.unit.deploy.packages import PYTHON, wheel

pytestmark = pytest.mark.slow


def install(release: Path, *lines: str) -> str:
    """Return the errors, or the installed packages."""
    site, target = release / "site", release / "venv"
    found = Resolution(site, list(lines), PYTHON)
    own = wheel(release, "own", 1, "absent")
    # Installing pip into the environment would take most of the time.
    pip = distribution("pip").locate_file("pip/__pip-runner__.py")
    venv.create(target, symlinks=True)
    write(target, {"bin/pip": f'#!/bin/sh\nexec {target}/bin/python {pip} "$@"'})
    (target / "bin/pip").chmod(0o755)
    site.mkdir(exist_ok=True)
    (release / PYTHON.name).mkdir()
    (release / PYTHON.name / "python").symlink_to("/bin/true")
    script = render(site, "install", {"python": PYTHON, "wheel": own.name, "layout": {"PYTHONS": release}})
    write(release, {"install": script, "requirements.txt": "\n".join(found.lines)})
    environment = {"PATH": os.defpath, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(release)}
    ended = subprocess.run(["sh", release / "install", target], env=environment, capture_output=True, text=True)
    return ended.stderr if ended.returncode else " ".join(sorted(each.stem for each in target.rglob("*.dist-info")))


def hashed(line: str, path: Path) -> str:
    return f"{line} --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}"


def test_lines_with_and_without_hashes(tmp_path: Path) -> None:
    line = hashed("a==1", wheel(tmp_path / "site/vendor", "a", 1, "overridden"))
    local = wheel(tmp_path / "site", "b", 1)
    assert install(tmp_path, "--find-links ./vendor", line, f"./{local.name}") == "a-1 b-1 own-1"


@pytest.mark.exhaustive
def test_another_file_than_the_resolved_one(tmp_path: Path) -> None:
    line = hashed("a==1", wheel(tmp_path, "a", 1))
    wheel(tmp_path, "a", 1, "changed")
    assert "DO NOT MATCH THE HASHES" in install(tmp_path, line)


@pytest.mark.exhaustive
def test_a_failing_build(tmp_path: Path) -> None:
    system = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
    write(tmp_path / "site/lib", {"pyproject.toml": system, "backend.py": "raise SystemExit('no compiler')"})
    errors = install(tmp_path, "./lib")
    assert "no compiler" in errors
    assert 'LITEFS_DEPLOY["PACKAGES"] = [' in errors


@pytest.mark.exhaustive
def test_a_missing_package_for_a_build(tmp_path: Path) -> None:
    write(tmp_path / "site/lib", {"pyproject.toml": '[build-system]\nrequires = ["unknown"]'})
    assert "PIP_EXTRA_INDEX_URL" in install(tmp_path, "./lib")


def sdist(directory: Path, name: str, setuptools: int) -> Path:
    """Write a package that only this version of setuptools builds."""
    source = directory / f"source-{name}"
    system = '[build-system]\nrequires = ["setuptools"]\nbuild-backend = "backend"\nbackend-path = ["."]'
    write(source, {"pyproject.toml": system})
    built = wheel(source, name, 1).name
    backend = (
        f"import importlib.metadata as m, shutil\nassert m.version('setuptools') == '{setuptools}'\n"
        f"def build_wheel(to, *more): shutil.copy({built!r}, to); return {built!r}"
    )
    write(source, {"backend.py": backend})
    return Path(shutil.make_archive(str(directory / f"{name}-1"), "gztar", directory, source.name))


@pytest.mark.exhaustive
def test_only_pysyncobj_is_built_with_an_older_setuptools(tmp_path: Path) -> None:
    lines = []
    for name, version in {"pysyncobj": 77, "modern": 78}.items():
        wheel(tmp_path, "setuptools", version)
        lines.append(hashed(f"{name}==1", sdist(tmp_path / "site/vendor", name, version)))
    assert install(tmp_path, "--find-links ./vendor", *lines) == "modern-1 own-1 pysyncobj-1"
