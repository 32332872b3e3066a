"""Landlock's layers together. Each restricts its thread for good, so the tests use a child process."""

import subprocess
import sys
from pathlib import Path

import pytest

from litefs_django.deploy.isolation import kernel

MOVE = """
import os, sys
from litefs_django.deploy.isolation import kernel
kernel._enter_empty_network = lambda: False
assert kernel.leave_network()
assert kernel.confine_writes([sys.argv[1]])
os.chdir(sys.argv[1])
os.link("inner/file", "linked")
os.rename("inner/file", "moved")
try:
    os.rename("moved", "../outside")
except PermissionError:
    pass
"""


@pytest.mark.skipif(kernel._landlock_version() < 4, reason="Landlock cannot block TCP")
def test_files_move_between_own_directories_without_a_network_namespace(tmp_path: Path) -> None:
    own = tmp_path / "own"
    (own / "inner").mkdir(parents=True)
    (own / "inner/file").touch()
    subprocess.run([sys.executable, "-c", MOVE, own], check=True)
    assert sorted(path.name for path in own.iterdir()) == ["inner", "linked", "moved"]
