"""The versions for which W026 gives no warning are those that CI tests."""

import re
from configparser import ConfigParser
from importlib import metadata

import pytest
from packaging.version import Version

from litefs_django.system.tested_versions import FIRST_UNTESTED
from tests.support.machine import ROOT
from tests.support.markdown import section

LIMITS = [f"{name}<{limit}" for name, limit in FIRST_UNTESTED.items()]
TOX = (ROOT / "tox.ini").read_text()


def test_ci_installs_no_later_version() -> None:
    lines = (ROOT / "tests/constraints.txt").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == LIMITS
    tox = ConfigParser(interpolation=None)
    tox.read_string(TOX)
    (command,) = [each["install_command"] for each in tox.values() if "install_command" in each]
    assert " --constraint tests/constraints.txt " in command


def version_in_ci(name: str) -> Version:
    """Return the version in this environment, or the oldest one that another environment accepts."""
    try:
        return Version(metadata.version(name))
    except metadata.PackageNotFoundError:
        return min(map(Version, re.findall(rf"^ +{name}[>=]=([\d.]+)$", TOX, re.MULTILINE)))


@pytest.mark.parametrize(("name", "limit"), FIRST_UNTESTED.items())
def test_ci_installs_the_last_version_below_the_limit(name: str, limit: str) -> None:
    first_untested = Version(limit).release
    *same, last = version_in_ci(name).release[: len(first_untested)]
    assert (*same, last + 1) == first_untested


def test_the_manual_has_the_limits() -> None:
    table = section((ROOT / "docs/reference/packages.md").read_text(), "Tested versions")
    assert re.findall(r"^\| `([^`]+)`", table, re.MULTILINE) == LIMITS
