"""Checks of a leader's messages."""

from typing import Any

import pytest

from litefs_django.cluster.raft.pysyncobj_adapter.transport import _lacks_applied_entry, _remove_known_entries

LOG = [(b"", index, 1) for index in range(5, 9)]


def append(*entries: tuple[int, int], before: tuple[int, int] = (4, 1)) -> dict[str, Any]:
    return {
        "prevLogIdx": before[0],
        "prevLogTerm": before[1],
        "commit_index": 8,
        "entries": [(b"", index, term) for index, term in entries],
    }


def test_message_with_known_entries_is_ignored() -> None:
    assert not _remove_known_entries(append((6, 1), (7, 1), before=(5, 1)), LOG)


@pytest.mark.parametrize(
    ("before", "is_lacking"),
    [
        ((7, 1), False),
        pytest.param((7, 2), True, id="another entry, applied here"),
        pytest.param((8, 2), False, id="another entry, not applied here"),
        pytest.param((4, 2), False, id="before the start of the log"),
        pytest.param((9, 2), False, id="after the end of the log"),
        pytest.param((None, None), False, id="a snapshot"),
    ],
)
def test_leader_without_an_applied_entry(before: tuple[int, int], is_lacking: bool) -> None:
    assert _lacks_applied_entry(append(before=before), LOG, applied=7) == is_lacking


@pytest.mark.parametrize(
    ("entries", "left"),
    [
        pytest.param([(7, 1), (8, 1)], append(before=(8, 1)), id="a heartbeat remains"),
        pytest.param([(7, 1), (8, 1), (9, 1)], append((9, 1), before=(8, 1)), id="a new entry remains"),
        pytest.param([(7, 1), (8, 2)], append((8, 2), before=(7, 1)), id="a different entry remains"),
    ],
)
def test_known_entries_are_removed(entries: list[tuple[int, int]], left: dict[str, Any]) -> None:
    message = append(*entries, before=(6, 1))
    assert _remove_known_entries(message, LOG)
    assert message == left


@pytest.mark.parametrize("message", [append(), append((4, 1), before=(3, 1)), append((9, 2), before=(8, 1))])
def test_other_messages_are_unchanged(message: dict[str, Any]) -> None:
    before = dict(message)
    assert _remove_known_entries(message, LOG)
    assert message == before


def test_snapshot_commits_nothing() -> None:
    message = {"serialized": (b"", True, False), "commit_index": 8}
    assert _remove_known_entries(message, LOG)
    assert message["commit_index"] == 0
