"""A confirmation and a vote outlast a power cut. tests/faults/test_power_cuts.py cuts the power of real disks."""

import fcntl
import os
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django.cluster.raft.raft_file import RaftFile
from litefs_django.cluster.standby.spool import Spool, Transaction
from litefs_django.litefs.positions import Position


def test_the_spool_is_written_through_to_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def note_write(descriptor: int, data: bytes, offset: int) -> int:
        are_synced.append(bool(fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DSYNC))
        return pwrite(descriptor, data, offset)

    are_synced: list[bool] = []
    pwrite = os.pwrite
    with closing(Spool(tmp_path)) as spool:
        spool.clear("s/1")
        monkeypatch.setattr(os, "pwrite", note_write)
        assert spool.append([Transaction("db", Position(1, "8" + "a" * 15), b"pages")])
    assert are_synced == [True]


def test_a_vote_is_on_the_disk_before_it_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def note_sync(descriptor: int) -> None:
        synced.append(os.fstat(descriptor).st_ino)

    synced: list[int] = []
    file = RaftFile(tmp_path)
    monkeypatch.setattr(os, "fsync", note_sync)
    file.update(term=2, vote="web1")
    assert synced[-2:] == [file.path.stat().st_ino, tmp_path.stat().st_ino]
