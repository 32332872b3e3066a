"""The spool's file, whatever part of a write has reached the disk."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.synchronous.spool import MAX_SIZE, Spool, Transaction


def transaction(txid: int, size: int = 30, database: str = "é.sqlite3") -> Transaction:
    return Transaction(database, Position(txid, "8" + "a" * 15), bytes([txid]) * size)


def stored(spool: Spool) -> list[Transaction]:
    return Spool(spool.path.parent).read()


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[Spool]:
    with closing(Spool(tmp_path)) as made:
        assert (made.id, made.read()) == ("", [])
        made.clear()
        yield made


def test_records_of_an_earlier_round_do_not_return(spool: Spool) -> None:
    assert spool.append([transaction(1), transaction(2)])
    assert spool.append([transaction(3)])
    assert stored(spool) == [transaction(1), transaction(2), transaction(3)]
    spool.rewind()
    assert spool.append([transaction(4)])
    assert stored(spool) == [transaction(4)]
    id = spool.id
    spool.clear()
    assert stored(spool) == []
    assert Spool(spool.path.parent).id == id


def test_a_write_that_is_cut_off_at_any_byte(spool: Spool) -> None:
    spool.append([transaction(txid) for txid in (1, 2, 3)])
    spool.rewind()
    spool.append([transaction(4)])
    before = spool.path.read_bytes()
    spool.append([transaction(5, 200)])
    after = spool.path.read_bytes()
    for size in range(4096, len(after)):
        spool.path.write_bytes(after[:size] + before[size:])
        assert stored(spool) == [transaction(4)]


def test_the_size_is_limited(spool: Spool) -> None:
    assert spool.append([transaction(1, MAX_SIZE // 2)])
    assert not spool.append([transaction(2, MAX_SIZE // 2)])
    assert [each.position.txid for each in stored(spool)] == [1]


@pytest.mark.parametrize("content", [None, "", "[]", '{"version": 2, "id": "a"}'])
def test_a_lost_file_takes_its_id_along(spool: Spool, content: str | None) -> None:
    id = spool.id
    if content is None:
        spool.path.unlink()
    else:
        spool.path.write_text(content)
    assert Spool(spool.path.parent).id == ""
    spool.clear()
    assert spool.id not in ("", id)


def test_format_has_not_changed(tmp_path: Path) -> None:
    record = bytes.fromhex("c991558c 0000000000000007 8aaaaaaaaaaaaaaa 0002 00000003") + b"db\7\7\7"
    (tmp_path / "spool").write_bytes(b'{"version": 1, "id": "0a"}'.ljust(4096) + record)
    found = Spool(tmp_path)
    assert (found.id, found.read()) == ("0a", [transaction(7, 3, "db")])
