"""CI tests each promise and each time of the manual, and each fault of the soak test."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from importlib import import_module

import pytest

from tests.faults.faults import KINDS
from tests.faults.rounds import LEASE_TTL
from tests.faults.table import CASES, DOCUMENTED, ITS_LENGTH, NO_FIGURE
from tests.support.machine import ROOT

PROMISES = (ROOT / "tests/README.md").read_text().split("## Promises")[1].split("\n## ")[0]


@pytest.mark.parametrize("page", ["tests/README.md", "litefs_django/db/backends/sqlite3/DESIGN.md"])
def test_ci_runs_the_listed_tests(page: str) -> None:
    tests = re.findall(r"`(\S+)::(\w+)`", (ROOT / page).read_text())
    assert tests
    for file, name in tests:
        head, *definitions = (ROOT / "tests" / file).read_text().split("\n\n\n")
        found = [text for text in definitions if f"def {name}(" in text]
        assert found, f"{file} has no {name}"
        assert "@pytest.mark.exhaustive" not in found[0], name
        assert not re.search("pytestmark = .*exhaustive", head), name


def has_later_stage(marks: Iterable[pytest.Mark | pytest.MarkDecorator]) -> bool:
    return any(mark.name in ("slow", "exhaustive") for mark in marks)


def is_in_tox_run(file: str, name: str) -> bool:
    """True if `tox run` runs at least one variant of this test."""
    if not file.startswith(("unit/", "mount/", "cluster/")):
        return False
    module = import_module("tests." + file.removesuffix(".py").replace("/", "."))
    marks = []
    for owner in (module, getattr(module, name)):
        found = getattr(owner, "pytestmark", [])
        marks += found if isinstance(found, list) else [found]
    for mark in marks:
        if mark.name == "parametrize" and all(has_later_stage(getattr(value, "marks", [])) for value in mark.args[1]):
            return False
    return not has_later_stage(marks)


def test_each_promise_has_a_test_in_tox_run() -> None:
    table = PROMISES.partition("| promise | in `tox run` |")[2].partition("\n\n")[0]
    rows = table.splitlines()[2:]
    assert rows
    for row in rows:
        promise, cell = row.split("|")[1:3]
        tests = re.findall(r"`(\S+)::(\w+)`", cell)
        assert tests, promise
        assert [test for test in tests if not is_in_tox_run(*test)] == [], promise


def test_each_kind_of_the_soak_test_has_a_case() -> None:
    assert {case.fault for case in CASES if isinstance(case.fault, str)} == KINDS.keys()


def test_the_rows_are_those_of_the_manual() -> None:
    text = (ROOT / "docs/explanation/guarantees.md").read_text().replace("`", "")
    tables = "".join(re.findall(r"No writes for \|\n.*\n((?:\|.*\n)+)", text))
    rows = re.sub(r" \(\[.*?\]\(.*?\)\)", "", tables).splitlines()  # without links in parentheses
    assert [row.strip("| ").replace(" | ", ": ") for row in rows] == list(DOCUMENTED)


def test_each_limit_is_a_figure_of_its_row() -> None:
    words = {"none": [0.0], "LEASE_TTL": [LEASE_TTL], "until": [ITS_LENGTH, NO_FIGURE, math.inf], "or more": [math.inf]}
    for row, cases in DOCUMENTED.items():
        figures = {float(figure) for figure in re.findall(r"([\d.]+) s\b", row)}
        assert cases, row
        assert {case.seconds for case in cases} <= figures.union(*(words[word] for word in words if word in row)), row
