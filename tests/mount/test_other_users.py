"""Files and processes of other users, and missing rights. These tests need root, but no LiteFS."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from litefs_django.conf.directories import owner_problem
from litefs_django.supervisor.processes.children import ProcessManager
from litefs_django.supervisor.processes.on_primary import CommandRunner
from litefs_django.system.atomic_file import AtomicFile
from tests.support.machine import ROOT, wait_until
from tests.support.messages import CANNOT_CREATE
from tests.unit.supervisor.conftest import logged
from tests.unit.supervisor.test_supervisor import children, printed

__all__ = ["children", "logged", "printed"]  # fixtures

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


def test_link_of_another_user_behind_a_link(tmp_path: Path) -> None:
    for name in ("real", "theirs"):
        (tmp_path / name).mkdir()
    (tmp_path / "theirs" / "link").symlink_to(tmp_path / "real")
    (tmp_path / "mine").symlink_to("theirs/link")
    assert owner_problem(tmp_path / "mine") == ""
    os.chown(tmp_path / "theirs", 65534, 65534)
    assert "theirs belongs to user 65534" in owner_problem(tmp_path / "mine")


def test_other_group(tmp_path: Path) -> None:
    os.chown(tmp_path, -1, 65534)
    tmp_path.chmod(0o775)
    assert f"chmod go-w {tmp_path}" in owner_problem(tmp_path)


def test_entry_of_another_user(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    (tmp_path / "data").mkdir()
    (tmp_path / "planted").symlink_to("data")
    os.chown(tmp_path / "planted", 65534, 65534, follow_symlinks=False)
    expected = (
        f"is not safe: {tmp_path / 'planted'} belongs to user 65534. Run this command as that user, change the "
        "owner, or set another path"
    )
    assert owner_problem(tmp_path / "planted") == expected
    os.chown(tmp_path / "data", 65534, 65534)
    assert owner_problem(tmp_path / "data" / "below") == expected.replace("planted", "data")


def test_directory_of_another_user() -> None:
    code = (
        "import os, sys\n"
        "from pathlib import Path\n"
        "from litefs_django.conf.directories import directory_problem\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "for path in sys.argv[1:]:\n"
        "    print(directory_problem(Path(path)))\n"
    )
    # Only root may read pytest's directories.
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        result = subprocess.run(
            [sys.executable, "-c", code, directory, f"{directory}/a/b"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
    assert result.stdout.splitlines() == [
        "is not writable for user 65534 (Permission denied)",
        f"{CANNOT_CREATE.format(user=65534, directory=directory)} (Permission denied)",
    ]


def test_file_of_another_user_is_rejected(tmp_path: Path) -> None:
    part = AtomicFile(tmp_path / "whole")
    part.path.write_text("theirs")
    os.chown(part.path, 65534, 65534)
    with pytest.raises(PermissionError, match=r"\.whole\.litefs_part"), part:
        pass
    assert part.path.read_text() == "theirs"


def test_user_without_a_name() -> None:
    code = (
        "import os; from litefs_django.litefs.install.requirements import missing_requirements\n"
        "os.setresuid(54321, 0, 0)\n"
        "print(*(r.missing for r in missing_requirements(False, False)), sep='\\n')\n"
    )
    printed = subprocess.run([sys.executable, "-c", code], check=True, stdout=subprocess.PIPE, text=True).stdout
    assert "a name for user 54321, which fusermount3 needs" in printed.splitlines()


def test_right_to_mount() -> None:
    code = (
        "import ctypes; from litefs_django.litefs.install.requirements import missing_requirements\n"
        "before = missing_requirements(True, True)\n"
        "PR_CAPBSET_DROP, CAP_SYS_ADMIN = 24, 21\n"
        "ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, CAP_SYS_ADMIN, 0, 0, 0)\n"
        "(found,) = [r for r in missing_requirements(True, True) if r not in before]\n"
        "assert found.missing == 'the right to mount (CAP_SYS_ADMIN)', found\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_primary_command_that_cannot_be_killed(children: ProcessManager, logged: list[str]) -> None:
    command = CommandRunner("primary-1", ("sleep", "60"), children, stop_timeout=0.1)
    command.update(lock=0)
    child = command.child
    assert child is not None

    def is_logged() -> bool:
        command.update(None)
        return len(logged) > 1

    os.setresuid(65534, 65534, 0)
    try:
        wait_until(is_logged, "the failure is logged")
        command.update(None)
        # No second process is started.
        command.update(lock=0)
    finally:
        os.setresuid(0, 0, 0)
    assert logged[1:] == [f"cannot stop primary-1: process {child.pid} hangs or runs as another user"]
    assert command.child is child
    command.update(None)
    wait_until(children.reap, "it has exited")
    command.update(None)
    assert logged[2:] == ["primary-1 exited: SIGKILL"]
