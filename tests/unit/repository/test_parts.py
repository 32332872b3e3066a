"""Each test runs somewhere: in a part of `.ci/run exhaustive` if it has that marker, and otherwise in CI."""

import configparser
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from functools import cache

import pytest

from tests import exhaustive
from tests.support.machine import ROOT

PYTEST_RUNS = [run for part in exhaustive.PARTS.values() for run in part if isinstance(run, exhaustive.Tests)]


@cache
def all_tests() -> list[str]:
    """Return the id of each test function and test class. No single environment could import all of them."""
    found = []
    for path in [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("tests/**/*_test.py")]:
        file = str(path.relative_to(ROOT))
        names = re.findall(r"^(?:async def |def |class )?([tT]est\w*)", path.read_text(), re.MULTILINE)
        found += [f"{file}::{name}" for name in names] or [file]
    return found


def is_in(test: str, paths: Iterable[str]) -> bool:
    return any(test == path or test.startswith((f"{path}/", f"{path}::")) for path in paths)


def test_each_test_is_in_one_part() -> None:
    assert all_tests()
    for test in all_tests():
        # pytest's --deselect takes any prefix of an id.
        runs = [run for run in PYTEST_RUNS if is_in(test, run.paths) and not test.startswith(run.without)]
        assert len(runs) == 1, f"{test} is in {len(runs)} parts of tests/exhaustive.py"


def test_the_parts_name_only_tests_that_exist() -> None:
    for run in PYTEST_RUNS:
        for path in [*run.paths, *run.without]:
            assert any(is_in(test, [path]) for test in all_tests()), path


def pytest_commands_of_ci() -> list[str]:
    tox = configparser.ConfigParser(interpolation=None)
    tox.read(ROOT / "tox.ini")
    lines = re.findall(r"^ +(?:newest|long): (.*)", (ROOT / "tox.ini").read_text(), re.MULTILINE)
    for environment in ("third_party", "deploy", "package", "readme"):
        lines += tox[f"testenv:{environment}"]["commands"].replace("\\\n", "").splitlines()
    return [line.replace("{[tests]quick}", tox["tests"]["quick"]) for line in lines if line.startswith("pytest ")]


@pytest.mark.parametrize("marker", ["slow", "not slow"])
def test_ci_runs_each_test_that_is_not_exhaustive(marker: str) -> None:
    options = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["pytest"]["ini_options"]
    left = set(all_tests())
    for command in pytest_commands_of_ci():
        words = shlex.split(command)
        assert not {"-k", "--deselect"} & set(words), "This test cannot tell what these options leave out"
        if words[words.index("-m") + 1] not in ("not exhaustive", f"{marker} and not exhaustive"):
            continue
        ignored = re.findall(r"--ignore[ =](\S+)", command)
        paths = set(re.findall(r"tests/\S+", command)) - set(ignored) or options["testpaths"]
        left -= {test for test in left if is_in(test, paths) and not is_in(test, ignored)}
    assert left == set()


@pytest.mark.parametrize("number", ["0", "99", "first", ""])
def test_an_unknown_part_is_refused(number: str) -> None:
    command = [sys.executable, "-m", "tests.exhaustive", number]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert done.stdout == ""
    assert f"There is no part {number!r}" in done.stderr
