"""The Raft file on disk."""

from __future__ import annotations

import errno
import json
import os
import stat
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import fields
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django._litefs.errors import LeaseError
from litefs_django._litefs.raft.raft_file import NAME, PersistentState, RaftFile
from litefs_django._litefs.raft.rules.member_list import MemberList
from litefs_django._litefs.system import atomic_file
from tests.disks import disk_with_few_inodes
from tests.machine import exhaust_disk, fill_disk, small_disk

MEMBERS = MemberList(names=("web1", "web2"), term=7, version=2)
RECORD = PersistentState(
    has_vote_record=True, term=7, vote="web2", cluster_id="LFSC0123456789ABCDEF", member_list=MEMBERS
)
CHANGES = {field.name: getattr(RECORD, field.name) for field in fields(RECORD)}
# The format of version 1, which later releases must be able to read.
VERSION_1 = (
    '{"version": 1, "has_vote_record": true, "term": 7, "vote": "web2", "cluster_id": "LFSC0123456789ABCDEF", '
    '"member_list": {"names": ["web1", "web2"], "term": 7, "version": 2}, '
    '"sum": "9511c9d13dd039a9e2e1119e23168800949597be5882f8a4ab5548ca13a9681d"}'
)
# What a later release may write.
LATER = VERSION_1.replace('"sum"', '"more": 1, "sum"').replace(
    "9511c9d13dd039a9e2e1119e23168800949597be5882f8a4ab5548ca13a9681d",
    "45f6ec4da3638ce265d50871fc471b41a6cbfbb5fc911123aa66dd42653a0f1d",
)


def test_missing_file(tmp_path: Path) -> None:
    file = RaftFile(tmp_path / "raft")
    assert file.record == PersistentState()
    assert not file.record.has_vote_record
    assert stat.S_IMODE((tmp_path / "raft").stat().st_mode) == 0o700


def test_update_is_read_by_the_next_process(tmp_path: Path) -> None:
    file = RaftFile(tmp_path)
    file.update(**CHANGES)
    assert file.record == RaftFile(tmp_path).record == RECORD
    assert {path.name for path in tmp_path.iterdir()} == {NAME, f".{NAME}.spare"}
    assert stat.S_IMODE(file.path.stat().st_mode) == 0o600


@pytest.mark.parametrize("text", [VERSION_1, LATER])
def test_other_releases_are_readable(tmp_path: Path, text: str) -> None:
    (tmp_path / NAME).write_text(text)
    assert RaftFile(tmp_path).record == RECORD


@pytest.mark.parametrize(
    "text", ["", "{", "[]", "7", VERSION_1.replace("7,", "8,"), VERSION_1.replace('"sum"', '"some"')]
)
def test_damaged_file_is_an_error(tmp_path: Path, text: str) -> None:
    (tmp_path / NAME).write_text(text)
    with pytest.raises(LeaseError, match=r"raft.json is damaged, .* Remove the file"):
        RaftFile(tmp_path)


def test_later_version_is_an_error(tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(json.dumps({"version": 2, "more": 1}))
    with pytest.raises(LeaseError, match="has version 2, this release supports version 1"):
        RaftFile(tmp_path)


def test_unreadable_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / NAME).mkdir()
    with pytest.raises(LeaseError, match="Cannot read"):
        RaftFile(tmp_path)


@pytest.mark.cluster
@pytest.mark.parametrize("make_disk", [small_disk, pytest.param(disk_with_few_inodes, marks=pytest.mark.raft)])
def test_votes_on_a_full_disk(tmp_path: Path, make_disk: Callable[[Path], AbstractContextManager[None]]) -> None:
    disk = tmp_path / "disk"
    with make_disk(disk):
        RaftFile(disk).update(term=1)
        for term in range(2, 50):
            exhaust_disk(disk)
            vote = "web" * (term % 7 * 200)  # it grows beyond a block, and shrinks
            RaftFile(disk).update(term=term, vote=vote)
            assert RaftFile(disk).record == PersistentState(term=term, vote=vote)


@pytest.mark.cluster
def test_full_disk_that_cannot_swap_files_keeps_the_old_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error is a fake: tmpfs and ext4 can swap files."""
    monkeypatch.setattr(atomic_file, "exchange_files", Mock(side_effect=OSError(errno.EINVAL, "Invalid argument")))
    disk = tmp_path / "disk"
    with small_disk(disk):
        file = RaftFile(disk)
        file.update(term=1)
        fill_disk(disk)
        with pytest.raises(LeaseError, match=r"No space left on device.*Invalid argument.*cannot vote"):
            file.update(**CHANGES)
        assert file.record == RaftFile(disk).record == PersistentState(term=1)


@pytest.mark.cluster
def test_spare_is_on_the_disk_before_the_swap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power cut leaves a readable file if it has the old record until the new one is synced."""
    disk, fsync, synced = tmp_path / "disk", os.fsync, []

    def record_fsync(descriptor: int) -> None:
        fsync(descriptor)
        synced.append((Path(f"/proc/self/fd/{descriptor}").readlink().name, RaftFile(disk).record.term))

    with small_disk(disk):
        file = RaftFile(disk)
        file.update(term=1)
        fill_disk(disk)
        monkeypatch.setattr(os, "fsync", record_fsync)
        file.update(term=2)
    assert synced == [("disk", 1), (f".{NAME}.spare", 1), ("disk", 2)]
