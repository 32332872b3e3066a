"""The token lasts while any node runs, and only a primary whose data was checked keeps it."""

import json
from pathlib import Path

import pytest

from litefs_django.cluster.raft.links.cluster_token import (
    NAME,
    ClusterToken,
    TokenKeeper,
    forget_token,
    read_primary_token,
)
from litefs_django.cluster.raft.links.hello import Hello
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.cluster.raft.rules.member_list import MemberList
from litefs_django.system.json_records import to_json

MEMBERS = MemberList(names=("a", "b", "c"), term=7)
RECORD = InSync(version=1, nodes=("a", "b"), settled={"db": "0000000000000002/8000000000000001"})
RUNNING = ClusterToken(7, "running")

# The members and the record of elections that do not show that the primary has the cluster's data.
unchecked = pytest.mark.parametrize(
    ("members", "record"),
    [
        pytest.param(MEMBERS, RECORD.after_data_loss("a").granted("a"), id="accepted data loss"),
        pytest.param(MEMBERS, NO_RECORD, id="no record"),
        pytest.param(MemberList(names=("a",)), RECORD, id="fixed primary"),
    ],
)


def test_any_running_node_passes_the_token_to_a_restarted_one(tmp_path: Path) -> None:
    keeper = TokenKeeper(tmp_path)
    keeper.merge([ClusterToken(), ClusterToken(3, "stale"), RUNNING])
    assert read_primary_token(tmp_path) == ""
    keeper.lead(8, MEMBERS, RECORD)
    assert keeper.current == ClusterToken(8, "running")
    assert read_primary_token(tmp_path) == "running"


def test_the_token_outlasts_the_lease_process_but_not_litefs_run(tmp_path: Path) -> None:
    TokenKeeper(tmp_path).follow(RUNNING)
    assert TokenKeeper(tmp_path).current == RUNNING
    forget_token(tmp_path)
    TokenKeeper(tmp_path).lead(8, MEMBERS, RECORD)
    assert read_primary_token(tmp_path) not in ("", "running")


def test_a_node_that_joins_a_copy_gives_up_its_token(tmp_path: Path) -> None:
    keeper = TokenKeeper(tmp_path)
    keeper.follow(RUNNING)
    keeper.follow(ClusterToken(2, "copy"))
    keeper.lead(8, MEMBERS, RECORD)
    assert read_primary_token(tmp_path) == "copy"


@unchecked
def test_a_restarted_node_with_unchecked_data_begins_a_new_token(
    tmp_path: Path, members: MemberList, record: InSync
) -> None:
    """Its disk may be an old image, or empty, while a witness still has the token."""
    keeper = TokenKeeper(tmp_path)
    keeper.merge([RUNNING])
    keeper.lead(8, members, record)
    assert read_primary_token(tmp_path) not in ("", "running")
    assert keeper.current > RUNNING


@unchecked
def test_a_node_that_has_run_beside_the_primary_needs_no_check(
    tmp_path: Path, members: MemberList, record: InSync
) -> None:
    keeper = TokenKeeper(tmp_path)
    keeper.follow(RUNNING)
    keeper.lead(8, members, record)
    assert read_primary_token(tmp_path) == "running"


def test_a_fork_changes_the_token_once(tmp_path: Path) -> None:
    """Otherwise, the primaries of both sides would take the backup from each other."""
    keeper = TokenKeeper(tmp_path)
    keeper.follow(RUNNING)
    forked = MEMBERS.forked(["a", "b"])
    keeper.lead(8, forked, RECORD)
    token = read_primary_token(tmp_path)
    assert token != "running"
    keeper.lead(9, forked, RECORD)
    assert read_primary_token(tmp_path) == token


@pytest.mark.parametrize("content", [None, "", "[]", '{"current": 1}'])
def test_a_grant_replaces_a_missing_or_damaged_file(tmp_path: Path, content: str | None) -> None:
    keeper = TokenKeeper(tmp_path)
    keeper.follow(RUNNING)
    (tmp_path / NAME).unlink()
    if content is not None:
        (tmp_path / NAME).write_text(content)
    assert read_primary_token(tmp_path) == ""
    keeper.lead(RUNNING.term, MEMBERS, RECORD)
    assert read_primary_token(tmp_path) == "running"


def test_a_file_that_cannot_be_written_follows_later(tmp_path: Path) -> None:
    keeper = TokenKeeper(tmp_path / "run")
    keeper.follow(RUNNING)
    (tmp_path / "run").mkdir()
    keeper.follow(RUNNING)
    assert read_primary_token(tmp_path / "run") == "running"


@pytest.mark.parametrize("token", [RUNNING, None])
def test_the_hello_carries_the_token(token: ClusterToken | None) -> None:
    hello = Hello(
        nodes=[], member_list=MEMBERS, ttl=3, cluster_id="", term=7, has_vote_record=True, cluster_token=token
    )
    assert Hello.read(json.loads(to_json(hello))).cluster_token == token
