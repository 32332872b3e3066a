"""The faults that CI causes cover the soak test and the manual."""

from __future__ import annotations

import math
import re

from tests.faults.faults import KINDS
from tests.faults.rounds import LEASE_TTL
from tests.faults.table import CASES, DOCUMENTED, ITS_LENGTH
from tests.support.machine import ROOT


def test_each_kind_of_the_soak_test_has_a_case() -> None:
    assert {case.fault for case in CASES if isinstance(case.fault, str)} == KINDS.keys()


def test_the_rows_are_those_of_the_manual() -> None:
    text = (ROOT / "docs/explanation/guarantees.rst").read_text().replace("`", "")
    tables = "".join(re.findall(r"No writes for\n[= ]+\n(.*?)^===", text, re.DOTALL | re.MULTILINE))
    assert re.sub("  +", ": ", re.sub("\n +", " ", tables)).splitlines() == list(DOCUMENTED)


def test_each_limit_is_a_figure_of_its_row() -> None:
    words = {"none": [0.0], "LEASE_TTL": [LEASE_TTL], "until": [ITS_LENGTH, math.inf], "or more": [math.inf]}
    for row, cases in DOCUMENTED.items():
        figures = {float(figure) for figure in re.findall(r"([\d.]+) s\b", row)}
        assert cases, row
        assert {case.seconds for case in cases} <= figures.union(*(words[word] for word in words if word in row)), row
