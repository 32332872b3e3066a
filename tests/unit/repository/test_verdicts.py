"""Which tests run again and which may be skipped, with the project's configuration of pytest."""

import os
import platform
import subprocess
import sys
from pathlib import Path

import django
import pytest

from tests.support.machine import ROOT

# Each test fails only the first time.
TESTS = """
import os, pathlib, pytest
from tests.support.verdicts import check_duration

@pytest.fixture
def is_first(request):
    mark = pathlib.Path(request.node.name)
    is_first = not mark.exists()
    mark.touch()
    return is_first

@pytest.fixture
def lost_write(is_first):
    yield
    assert not is_first

def test_late(is_first):
    check_duration(2 * is_first, below=1)

def test_early(is_first):
    check_duration(1 - is_first, at_least=1, below=2)

def test_wrong(is_first):
    assert not is_first, "MachineTooSlow: this is only a text"

def test_late_then_wrong(is_first):
    check_duration(2 * is_first, below=1)
    assert not is_first

def test_late_then_wrong_in_a_fixture(is_first, lost_write):
    check_duration(2 * is_first, below=1)

def test_crash(is_first):
    if is_first:
        os._exit(1)

def test_skipped():
    pytest.skip("no such program")
"""


def passed(directory: Path, *options: str, no_skips: str) -> tuple[set[str], str]:
    """Run the tests. Return the names of those that have neither failed nor had an error, and the output."""
    (directory / "test_all.py").write_text(TESTS)
    (directory / "test_module.py").write_text("import pytest; pytest.importorskip('no_such_package')")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    options += ("-c", str(ROOT / "pyproject.toml"), "--rootdir=.", "-p", "no:cacheprovider", "-rfE")
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "--continue-on-collection-errors", *options, "."],
        cwd=directory,
        env={**inherited, "LITEFS_TEST_NO_SKIPS": no_skips, "TMPDIR": str(directory)},
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    names = {line.split()[1].partition("(")[0] for line in TESTS.splitlines() if line.startswith("def test_")}
    failed = {line.split()[1].split("::")[-1] for line in output.splitlines() if line.startswith(("FAILED", "ERROR"))}
    return (names | {"test_module.py"}) - failed, output


@pytest.mark.slow
def test_only_a_late_result_gets_a_second_chance(tmp_path: Path) -> None:
    names, output = passed(tmp_path, "-n", "1", no_skips="")
    assert names == {"test_late", "test_skipped", "test_module.py"}, output


@pytest.mark.exhaustive
def test_the_summary_names_the_versions(tmp_path: Path) -> None:
    _, output = passed(tmp_path, "-k", "skipped", no_skips="")
    assert f"Tested with Python {platform.python_version()}, Django {django.get_version()} and SQLite 3." in output


@pytest.mark.exhaustive
def test_a_skip_can_be_a_failure(tmp_path: Path) -> None:
    names, output = passed(tmp_path, "-k", "skipped", no_skips="1")
    assert not names & {"test_skipped", "test_module.py"}, output


@pytest.mark.exhaustive
def test_a_test_can_have_a_longer_timeout(tmp_path: Path) -> None:
    (tmp_path / "test_long.py").write_text(
        "import pytest, time\n@pytest.mark.timeout(60)\ndef test_it(): time.sleep(3)"
    )
    options = ["-c", str(ROOT / "pyproject.toml"), "--rootdir=.", "-o", "faulthandler_timeout=2"]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    subprocess.run([sys.executable, "-m", "pytest", *options, "."], cwd=tmp_path, env=inherited, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", "1"])
def test_without_fuse_only_unit_tests_pass(tmp_path: Path, workers: str) -> None:
    """PATH lacks fusermount3."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "LITEFS_TEST_"))}
    paths = ["tests/unit/repository/test_history.py", "tests/mount/backend/test_replica.py"]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-n", workers, "-p", "no:cacheprovider", *paths],
        cwd=ROOT,
        env={**inherited, "PATH": str(tmp_path), "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode != 0, ended.stdout
    assert " passed, 1 error in " in ended.stdout.splitlines()[-1], ended.stdout
