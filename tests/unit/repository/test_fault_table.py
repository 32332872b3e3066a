"""The table of faults has each fault of the soak test, and each limit is a figure of its row."""

import math
import re

from tests.faults.faults import KINDS
from tests.faults.rounds import LEASE_TTL
from tests.faults.table import CASES, DOCUMENTED, ITS_LENGTH, NO_FIGURE


def test_each_kind_of_the_soak_test_has_a_case() -> None:
    assert {case.fault for case in CASES if isinstance(case.fault, str)} == KINDS.keys()


def test_each_limit_is_a_figure_of_its_row() -> None:
    words = {"none": [0.0], "LEASE_TTL": [LEASE_TTL], "until": [ITS_LENGTH, NO_FIGURE, math.inf], "or more": [math.inf]}
    for row, cases in DOCUMENTED.items():
        figures = {float(figure) for figure in re.findall(r"([\d.]+) s\b", row)}
        assert cases, row
        assert {case.seconds for case in cases} <= figures.union(*(words[word] for word in words if word in row)), row
