"""The soak test and its power cuts."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.disks import disk_problem
from tests.support.machine import ROOT, fuse_problem
from tests.support.network import network_problem
from tests.support.requirements import require

# The soak test uses both cores. Beside other tests, a disk could not lose power.
pytestmark = pytest.mark.alone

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


def soak(directory: Path, options: list[str], steps: list[str]) -> None:
    """Run the soak test. It must play these steps, and have no finding."""
    require(fuse_problem() or network_problem() or disk_problem())
    command = [sys.executable, "-m", "tests.faults.soak", *options, f"--output={directory}"]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)
    assert done.returncode == 0
    assert not [step for step in steps if step not in done.stdout], "The plans have changed: choose another seed"


@pytest.mark.parametrize(
    ("number", "steps"), [(1, ["migration", "import", "cut off (the primary", "just before the commit", "restoring"])]
)
def test_seeded_round(tmp_path: Path, number: int, steps: list[str]) -> None:
    soak(tmp_path, ["--seed=2604", f"--first={number}", "--rounds=1", "--no-asgi"], steps)


@pytest.mark.exhaustive
@pytest.mark.timeout(900)
def test_several_rounds(tmp_path: Path) -> None:
    steps = ["power: all nodes", "it never returns", "slow-copy", "large-rows", "deletion", "switchover", "restoring"]
    soak(tmp_path, ["--seed=1101", "--first=2", "--rounds=2", "--asgi"], steps)
