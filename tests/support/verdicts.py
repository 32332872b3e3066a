"""A plugin of pytest that decides how long a test may run, which may run again, and which may be left out.

Only a test that has raised MachineTooSlow, and nothing else, runs again (`only_rerun` in pyproject.toml). With
LITEFS_TEST_NO_SKIPS=1, a skipped test fails. The summary names the versions for which the verdicts hold.
"""

import faulthandler
import os
import platform
import sqlite3
import sys
from collections.abc import Generator

import django
import pytest
from _pytest.faulthandler import fault_handler_stderr_fd_key


class MachineTooSlow(Exception):
    """The result is right, but came late. A busy machine can cause that; a mistake in the code causes it each time."""


_delays: list[str] = []


def check_duration(seconds: float, *, below: float, at_least: float = 0.0) -> None:
    """Fail if something has not waited as long as it must. If it has taken too long, raise MachineTooSlow later.

    The test goes on, because a late result can also be wrong.
    """
    assert seconds >= at_least, f"It took {seconds:.3f} s, less than {at_least:g} s"
    if seconds >= below:
        caller = sys._getframe(1)
        _delays.append(f"{caller.f_code.co_filename}:{caller.f_lineno}: {seconds:.3f} s, not less than {below:g} s")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Keep pytest from ending the process after `faulthandler_timeout` if the test has a timeout of its own."""
    if marker := item.get_closest_marker("timeout"):
        stderr = item.config.stash[fault_handler_stderr_fd_key]
        faulthandler.dump_traceback_later(marker.args[0] + 60, file=stderr, exit=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    try:
        yield
        if _delays:
            raise MachineTooSlow("; ".join(_delays))
    finally:
        _delays.clear()


pytest_runtest_teardown = pytest_runtest_call


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _without_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _without_skip((yield))


def _without_skip[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    if report.skipped and isinstance(report.longrepr, tuple) and os.environ.get("LITEFS_TEST_NO_SKIPS") == "1":
        report.outcome = "failed"
        report.longrepr = f"LITEFS_TEST_NO_SKIPS=1 allows no skip. {report.longrepr[2]}"
    return report


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.write_line(
        f"Tested with Python {platform.python_version()}, Django {django.get_version()} "
        f"and SQLite {sqlite3.sqlite_version}."
    )


@pytest.hookimpl(optionalhook=True, wrapper=True)
def pytest_handlecrashitem(sched: object) -> Generator[None, object, object]:
    """A test whose worker has crashed does not run again: pytest-rerunfailures ignores `only_rerun` for it."""

    def refuse(item: str) -> None:
        raise NotImplementedError  # as a scheduler does that cannot run a test again

    sched.mark_test_pending = refuse
    return (yield)
