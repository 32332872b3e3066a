"""Runs the test of a fault in a copy of the project: first without the fault, and then with it."""

import gc
import importlib
import multiprocessing
import os
import shutil
import sys
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.seeded_faults.fault import Fault, StaleFault

_COPIED = ("litefs_django", "tests")
# Each run of pytest is a fork of this process, so these are imported only once. None of them reads the settings.
_PRELOADED = (
    "cryptography.x509",
    "django.contrib.admin",
    "django.core.management.commands.migrate",
    "django.db.backends.sqlite3.base",
    "django.template.defaulttags",
    "django.test",
    "django.views.generic",
    "hypothesis",
    "msgspec",
    "pdb",
    "prometheus_client",
    "psutil",
    "pytest_django.plugin",
    "pytest_rerunfailures",
    "pytest_timeout",
    "tomllib",
    "xdist.plugin",
    "yaml",
)
# pytest would warn that it cannot rewrite the assertions of the plugins that are imported already.
_OPTIONS = ("--exitfirst", "--assert=plain", "--tb=short", "-p", "no:cacheprovider", "-m", "not exhaustive")
# These show a mistake in the fault's text, or a busy machine, and not that the test notices the fault.
_NO_EVIDENCE = ("ImportError", "MachineTooSlow", "ModuleNotFoundError", "NameError", "SyntaxError")


class Verdict(NamedTuple):
    problem: str = ""  # why the fault does not count as found
    output: str = ""  # of pytest, if it explains the problem


class _Run(NamedTuple):
    exit_code: int | None
    error: str  # the class of the exception that the test's function has raised, if any
    output: str


class Runner:
    """Copies the `project` into the empty `directory`, and changes only that copy."""

    def __init__(self, project: Path, directory: Path) -> None:
        self._directory = directory
        self._copy = directory / "project"
        self._without_fault: dict[str, _Run] = {}
        for name in _COPIED:
            shutil.copytree(project / name, self._copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(project / "pyproject.toml", self._copy)
        _keep_byte_code(directory / "byte_code")
        for name in _PRELOADED:
            importlib.import_module(name)
        gc.freeze()  # keeps the collections in the forks short

    def judge(self, fault: Fault) -> Verdict:
        if fault.test not in self._without_fault:
            self._without_fault[fault.test] = self._run(fault.test)
        before = self._without_fault[fault.test]
        if before.exit_code != pytest.ExitCode.OK:
            return Verdict("the test does not pass without the fault", before.output)
        try:
            with fault.seeded(self._copy):
                after = self._run(fault.test)
        except StaleFault as error:
            return Verdict(str(error))
        if after.exit_code == pytest.ExitCode.OK:
            return Verdict("the test passes")
        if not after.error:
            return Verdict("pytest fails outside of the test's function", after.output)
        if after.error in _NO_EVIDENCE:
            return Verdict(f"the test fails with {after.error}", after.output)
        return Verdict()

    def _run(self, test: str) -> _Run:
        output = self._directory / "output"
        error = self._directory / "error"
        error.write_text("")
        process = multiprocessing.get_context("fork").Process(target=_pytest, args=(self._copy, test, output, error))
        process.start()
        try:
            process.join()
        finally:
            process.join()  # after Ctrl-C, pytest needs the copy until it has stopped its nodes
        return _Run(process.exitcode, error.read_text(), output.read_text(errors="replace"))


def _keep_byte_code(directory: Path) -> None:
    """Let this process and its children compile each module only once, even if the environment forbids byte code."""
    sys.dont_write_bytecode = False
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.pycache_prefix = os.environ["PYTHONPYCACHEPREFIX"] = str(directory)


class _ErrorRecorder:
    """A plugin of pytest that writes the class of a failed test's exception into a file."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "call":
            # pytest-rerunfailures may run the test again, and then the last attempt counts.
            self._path.write_text(call.excinfo.typename if report.failed and call.excinfo else "")
        return report


def _pytest(project: Path, test: str, output: Path, error: Path) -> None:
    """Make this fork, and the processes that it starts, use the copy of the project. Run the test, and exit."""
    with output.open("wb") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.chdir(project)
    sys.path.insert(0, str(project))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(project), os.environ.get("PYTHONPATH")]))
    for name in list(sys.modules):
        if name.partition(".")[0] in _COPIED:
            del sys.modules[name]
    exit_code = pytest.main([*_OPTIONS, test], plugins=[_ErrorRecorder(error)])
    sys.stdout.flush()
    # With a fault, a test may leave threads that never end.
    os._exit(exit_code)
