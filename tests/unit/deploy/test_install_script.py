"""templates/install, with the real pip and a directory of empty packages."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import venv
from dataclasses import replace
from importlib.metadata import distribution
from pathlib import Path
from zipfile import ZipFile

import pytest

from litefs_django.deploy.packing.rendering import render
from tests.unit.deploy.disk import write
from tests.unit.deploy.test_requirements import read

pytestmark = pytest.mark.slow


def wheel(directory: Path, name: str, version: int, more: str = "") -> Path:
    path, info = directory / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    with ZipFile(path, "w") as file:
        file.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{more}")
        file.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        file.writestr(f"{info}/RECORD", "")
    return path


def install(release: Path, text: str, source: str = "requirements.txt", **values: str) -> str:
    """Return the errors, or the installed packages."""
    site, target = release / "site", release / "venv"
    found = replace(read(site, text), source=source)
    for name in ("server", "shared"):
        for version in (1, 2):
            wheel(release, name, version)
    own = wheel(release, "own", 1, "Requires-Dist: shared>=2\n")
    # Installing pip into the environment would take most of the time.
    pip = distribution("pip").locate_file("pip/__pip-runner__.py")
    venv.create(target, symlinks=True)
    write(target, {"bin/pip": f'#!/bin/sh\nexec {target}/bin/python {pip} "$@"'})
    (target / "bin/pip").chmod(0o755)
    write(site, {"litefs_deploy/install": '{% extends "install" %}{% block python %}true{% endblock %}'})
    script = render(site, "install", {"requirements": found, "wheel": own.name, "servers": "server", **values})
    write(release, {"install": script, "requirements.txt": "\n".join(found.lines)})
    environment = {"PATH": os.defpath, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(release)}
    ended = subprocess.run(["sh", release / "install", target], env=environment, capture_output=True, text=True)
    return ended.stderr if ended.returncode else " ".join(sorted(each.stem for each in target.rglob("*.dist-info")))


def test_a_pin_is_not_replaced(tmp_path: Path) -> None:
    errors = install(tmp_path, "shared==1")
    assert "(constraint) shared==1" in errors
    assert "litefs_deploy needs another version" in errors


def test_our_name_is_not_fetched_for_another_package(tmp_path: Path) -> None:
    wheel(tmp_path, "addon", 1, "Requires-Dist: litefs-django[raft]\n")
    own = wheel(tmp_path, "litefs_django", 1, "Provides-Extra: dns\nRequires-Dist: shared; extra == 'dns'\n")
    wheel(tmp_path, "litefs_django", 2, "Requires-Dist: foreign\n")
    wheel(tmp_path, "foreign", 1)
    assert install(tmp_path, "addon", wheel=f"{own.name}[dns]") == "addon-1 litefs_django-1 server-2 shared-2"


@pytest.mark.exhaustive
def test_lock_with_some_hashes(tmp_path: Path) -> None:
    digest = hashlib.sha256(wheel(tmp_path, "a", 1, "Requires-Dist: overridden\n").read_bytes()).hexdigest()
    assert "PIP_EXTRA_INDEX_URL" in install(tmp_path, f"a==1 --hash=sha256:{digest[::-1]}", "uv.lock")
    assert install(tmp_path, f"a==1 --hash=sha256:{digest}\nserver==1", "uv.lock") == "a-1 own-1 server-1 shared-2"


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
    for name, version in {"pysyncobj": 77, "modern": 78}.items():
        wheel(tmp_path, "setuptools", version)
        sdist(tmp_path, name, version)
    assert install(tmp_path, "modern", pysyncobj="pysyncobj==1") == "modern-1 own-1 pysyncobj-1 server-2 shared-2"


@pytest.mark.exhaustive
def test_the_index_and_the_hash_of_the_site_apply_to_pysyncobj(tmp_path: Path) -> None:
    digest = hashlib.sha256(sdist(tmp_path / "site/vendor", "pysyncobj", 77).read_bytes()).hexdigest()
    for version in (77, 78):
        wheel(tmp_path, "setuptools", version)
    write(tmp_path, {"site/limits.txt": "server<2"})
    text = "-c limits.txt\n--find-links vendor\nPySyncObj==1 --hash=sha256:"
    assert "DO NOT MATCH THE HASHES" in install(tmp_path, text + digest[::-1], pysyncobj="pysyncobj==1")
    assert install(tmp_path, text + digest, pysyncobj="pysyncobj==1") == "own-1 pysyncobj-1 server-1 shared-2"
