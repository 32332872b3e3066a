"""The seeded faults fit the code and the tests, and their runner counts only real findings."""

import json
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from litefs_django.deploy.commands.arguments import SUBCOMMANDS
from litefs_django.deploy.common.intent import DEPLOY
from tests.seeded_faults import FAULTS, guarantees, subcommands
from tests.seeded_faults.__main__ import choose
from tests.seeded_faults.fault import Fault
from tests.support.machine import ROOT


@pytest.mark.parametrize("fault", FAULTS, ids=[fault.name for fault in FAULTS])
def test_its_text_occurs_once_and_the_result_compiles(fault: Fault) -> None:
    path, faulty = fault.find(ROOT)
    assert faulty != path.read_text()


@pytest.mark.parametrize("test", sorted({fault.test.partition("[")[0] for fault in FAULTS}))
def test_ci_runs_the_named_function(test: str) -> None:
    file, name = test.split("::")
    assert not file.startswith("tests/system/deploy/")
    module = import_module(file.removesuffix(".py").replace("/", "."))
    marks = getattr(module, "pytestmark", [])
    marks = [*(marks if isinstance(marks, list) else [marks]), *getattr(getattr(module, name), "pytestmark", [])]
    assert "exhaustive" not in [mark.name for mark in marks]


@pytest.mark.slow
def test_ci_runs_the_named_parameters() -> None:
    """Only pytest can tell the ids of parameters."""
    tests = {fault.test for fault in FAULTS if "[" in fault.test}
    files = {test.partition("::")[0] for test in tests}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not exhaustive", *files]
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert tests - set(done.stdout.splitlines()) == set()


def test_each_promise_has_a_fault() -> None:
    assert {fault.breaks for fault in guarantees.FAULTS} == set(guarantees.Promise)


def test_each_subcommand_has_a_fault() -> None:
    assert {fault.breaks for fault in subcommands.FAULTS} == {DEPLOY, *SUBCOMMANDS}


def test_faults_are_chosen_by_number_or_name() -> None:
    assert list(choose([]).values()) == FAULTS
    assert choose(["3", FAULTS[0].name]) == {3: FAULTS[2], 1: FAULTS[0]}
    assert {fault.breaks for fault in choose(["rollback"]).values()} == {"rollback"}
    with pytest.raises(ValueError, match="'0'"):
        choose(["0"])


PROJECT = {
    "pyproject.toml": "",
    "litefs_django/__init__.py": "LIMIT = 2\n\ndef double(x):\n    return x + x\n",
    "tests/__init__.py": "",
    "tests/test_it.py": """
from litefs_django import double
def test_double():
    assert double(3) == 6
def test_broken():
    assert False
""",
}
JUDGE = """
import json, sys
from importlib import import_module
from pathlib import Path
from tests.seeded_faults.__main__ import report
from tests.seeded_faults.fault import Fault
from tests.seeded_faults.runner import Runner

runner = Runner(Path(sys.argv[1]), Path(sys.argv[2]))
codes = {}
for name, (right, wrong, test) in json.loads(sys.argv[3]).items():
    fault = Fault(name=name, breaks="", right=right, wrong=wrong, test=f"tests/test_it.py::{test}")
    codes[name] = report(runner, {1: fault})
print(json.dumps(codes))
"""


@pytest.mark.slow
def test_only_a_failure_by_the_fault_counts(tmp_path: Path) -> None:
    faults = {
        "found": ("x + x", "x * x", "test_double"),  # the file keeps its size
        "harmless": ("x + x", "x * 2", "test_double"),
        "stale": ("x - x", "x * x", "test_double"),
        "a syntax error": ("x + x", "x +", "test_double"),
        "an unknown name": ("x + x", "y", "test_double"),
        "an error in the collection": ("LIMIT = 2", "LIMIT = 1 / 0", "test_double"),
        "a test that always fails": ("x + x", "x * x", "test_broken"),
        "a missing test": ("x + x", "x * x", "test_missing"),
    }
    for name, text in PROJECT.items():
        path = tmp_path / "source" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (tmp_path / "work").mkdir()
    command = [sys.executable, "-c", JUDGE, tmp_path / "source", tmp_path / "work", json.dumps(faults)]
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    assert json.loads(done.stdout.splitlines()[-1]) == dict.fromkeys(faults, 1) | {"found": 0}
