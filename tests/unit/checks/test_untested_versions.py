"""W026. The packages are faked by their metadata."""

from collections.abc import Callable
from pathlib import Path

import pytest
from django.core.checks import run_checks
from pytest_django import Settings

from litefs_django.checks.local_data_scan import cluster_warnings
from litefs_django.checks.other_packages import version_warnings
from litefs_django.system.tested_versions import FIRST_UNTESTED
from tests.unit.configuring import TWO_NODES, ids

Install = Callable[[str], None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Return a function that installs a version of a package whose first untested version is 6.2."""
    monkeypatch.setitem(FIRST_UNTESTED, "some-package", "6.2")
    monkeypatch.syspath_prepend(tmp_path)

    def install(version: str) -> None:
        directory = tmp_path / "some_package-1.dist-info"
        directory.mkdir()
        (directory / "METADATA").write_text(f"Name: some-package\nVersion: {version}\n")

    return install


@pytest.mark.parametrize("version", ["6.2", "6.2a1", "6.2.dev20270101", "6.10", "2028.1"])
def test_a_later_version(install: Install, version: str) -> None:
    install(version)
    (warning,) = version_warnings()
    assert warning.msg.startswith(f"some-package {version}: ")
    assert '"some-package<6.2"' in str(warning.hint)


@pytest.mark.parametrize("version", [None, "5.2", "6.1.99", "6.1+local", "unknown"])
def test_no_warning(install: Install, version: str | None) -> None:
    if version:
        install(version)
    assert list(version_warnings()) == []


def test_nodes_and_deploys_show_it(install: Install, settings: Settings) -> None:
    install("7")
    assert "W026" in ids(cluster_warnings(has_one_node=True, has_several_processes=False))
    settings.LITEFS = dict(TWO_NODES)
    assert "W026" in ids(run_checks(tags=["litefs_project"]))
