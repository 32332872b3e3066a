"""Skips tests for which this machine lacks something. LITEFS_TEST_NO_SKIPS=1 makes that a failure (verdicts.py)."""

import shutil

import pytest


def require(problem: str | None) -> None:
    """Skip the test if there is a problem."""
    __tracebackhide__ = True  # the summary names the caller
    if problem:
        pytest.skip(problem)


def require_program(name: str) -> None:
    __tracebackhide__ = True
    require(None if shutil.which(name) else f"the program {name} is not installed")
