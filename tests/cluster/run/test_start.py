"""Start of litefs_run: files, permissions, processes, signals."""

import os
import shutil
import stat
import sys
from pathlib import Path

import psutil
import pytest

from tests.cluster.run.starting import run_once
from tests.support.applications import python
from tests.support.machine import ROOT
from tests.support.node import Node


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_files_and_output(node: Node) -> None:
    node.start_and_wait()
    assert mode(node.run_path) == 0o700
    assert mode(node.run_path / "litefs.yml") == 0o600
    assert mode(node.run_path / "node.json") == 0o600
    for name in ("node", "db.sqlite3.writer_lock", "db.sqlite3.commit_lock"):
        assert mode(node.run_path / name) == 0o644
    assert mode(node.data) == 0o700
    node.wait_for_line("litefs_run | application running")
    assert node.found("litefs | ")
    assert node.found("app | application runs")
    assert all(line.split(" | ")[0] in ("litefs_run", "lease", "litefs", "app") for line in node.lines), node.output()
    assert node.is_up()


def test_a_start_shows_no_line_of_litefs(node: Node) -> None:
    node.start_and_wait("--verbosity=1")
    node.wait_for_line("litefs_run | application running")
    assert node.found("litefs | ") == []


@pytest.mark.exhaustive
def test_other_users_have_access_with_any_umask(node: Node) -> None:
    node.litefs["ALLOW_OTHER"] = True
    node.start_and_wait(umask=0o077)
    assert mode(node.run_path) == 0o750
    assert mode(node.run_path / "db.sqlite3.writer_lock") == 0o644
    assert mode(node.run_path / "litefs.yml") == 0o600


def test_supervisor_is_small(node: Node) -> None:
    # Coverage tools need much memory.
    node.environment = {name: value for name, value in node.environment.items() if not name.startswith("COVERAGE")}
    node.start_and_wait()
    process = psutil.Process(node.pid)
    assert process.cmdline()[1:4] == ["-P", "-m", "litefs_django.supervisor"]
    # The same code takes 1.6 MB more with Python 3.15.
    assert process.memory_info().rss < (38_000_000 if sys.version_info < (3, 15) else 39_600_000)
    assert not [mapped.path for mapped in process.memory_maps() if "_sqlite3" in mapped.path]


@pytest.mark.exhaustive
def test_package_beside_manage_py(node: Node, tmp_path: Path) -> None:
    """The supervisor finds litefs_django although it removes this directory from its path."""
    project = tmp_path / "project"
    project.mkdir()
    for name in ("litefs_django", "tests"):
        (project / name).symlink_to(ROOT / name)
    shutil.copy(node.manage, project)
    node.environment["PYTHONPATH"] = ""
    node.manage = project / "manage.py"
    run_once(node, application=["true"])


@pytest.mark.slow
def test_first_start_that_was_interrupted(node: Node) -> None:
    """RUN_PATH then has files of litefs_run, but no node.json, which is written last."""
    run_once(node, application=["true"])
    (node.run_path / "node.json").unlink()
    run_once(node, application=["true"])


def test_arguments_and_environment_of_the_application(node: Node) -> None:
    node.environment["ADDED"] = "$PATH and spaces"
    arguments = ["-v", "3", "--migrate", "--", "-x", "--"]
    code = "import os, sys; print(sys.argv[1:], os.environ['ADDED'], os.getsid(0) == os.getpid(), os.getcwd())"
    output = run_once(node, application=python(code, *arguments))
    assert f"app | {arguments} $PATH and spaces True {node.directory.parent}" in output


@pytest.mark.exhaustive
def test_closed_terminal_stops_the_node(node: Node) -> None:
    ours, theirs = os.openpty()
    # Make it the controlling terminal, so that closing it sends SIGHUP.
    code = "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execvp(sys.argv[1], sys.argv[1:])"
    node.start(prefix=[sys.executable, "-c", code], stdin=theirs)
    os.close(theirs)
    node.wait_ready()
    node.children()
    os.close(ours)
    assert node.wait() == 0
    node.assert_nothing_left()
