"""The Raft file on disk."""

import json
import stat
from dataclasses import fields
from pathlib import Path

import pytest

from litefs_django.cluster.raft.raft_file import NAME, PersistentState, RaftFile
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.system.errors import LeaseError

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
    with pytest.raises(LeaseError, match="has version 2, litefs_django supports version 1"):
        RaftFile(tmp_path)


def test_unreadable_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / NAME).mkdir()
    with pytest.raises(LeaseError, match="Cannot read"):
        RaftFile(tmp_path)
