"""The soak test and its power cuts."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.disks import disk_problem
from tests.support.machine import ROOT, fuse_problem
from tests.support.network import network_problem
from tests.support.requirements import require

_POWER_CUTS = """
import os, pathlib, random, sys
from tests.support.disks import loop_disk, lose_unsynced, mount_again

disk = pathlib.Path(sys.argv[1])
with loop_disk(disk):
    for seed in range(5):
        with open(disk / "file", "wb", buffering=0) as file:
            file.write(b"s" * 100_000)
            os.fsync(file.fileno())
            file.write(b"u" * 100_000)
        lose_unsynced(disk, random.Random(seed))
        mount_again(disk)
        content = (disk / "file").read_bytes()
        assert content.count(b"s") == 100_000
        assert content.count(b"u") < 100_000
        (disk / "file").unlink()
"""


def test_a_power_cut_loses_only_unsynced_data(tmp_path: Path) -> None:
    require(disk_problem())
    # Another test's new mount namespace would keep a visible disk mounted.
    subprocess.run(["unshare", "--mount", sys.executable, "-c", _POWER_CUTS, tmp_path / "disk"], cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("number", "steps"),
    [
        (1, ["migration", "import", "cut off (the primary", "just before the commit", "restoring"]),
        pytest.param(3, ["switchover; slow-copy", "large-rows", "recreation", "power"], marks=pytest.mark.exhaustive),
    ],
)
def test_seeded_round(tmp_path: Path, number: int, steps: list[str]) -> None:
    require(fuse_problem() or network_problem() or disk_problem())
    options = ["--seed=2604", f"--first={number}", "--rounds=1", "--no-asgi", f"--output={tmp_path}"]
    command = [sys.executable, "-m", "tests.faults.soak", *options]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert not [step for step in steps if step not in done.stdout], "The plans have changed: choose another seed"
