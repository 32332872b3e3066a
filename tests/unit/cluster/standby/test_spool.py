"""The spool's file, whatever part of a write has reached the disk."""

import os
from collections.abc import Iterator
from contextlib import closing
from itertools import combinations
from pathlib import Path

import pytest

from litefs_django.cluster.standby.spool import MAX_SIZE, Spool, Transaction
from litefs_django.litefs.positions import Position

HEADER = 4096
SECTOR = 512
DAMAGED_VERSION = '{"version": 1, "id": "a", "sectors": 16376}'


def transaction(txid: int, size: int = 30, database: str = "é.sqlite3") -> Transaction:
    return Transaction(database, Position(txid, "8" + "a" * 15), bytes([txid]) * size)


def stored(spool: Spool) -> list[Transaction]:
    return Spool(spool.path.parent).read()


def reopen(spool: Spool) -> tuple[list[Transaction], bool]:
    """Return the transactions that a new process finds, and True if it finds damage."""
    found = Spool(spool.path.parent)
    return found.read(), found.is_damaged


def start_of(spool: Spool) -> bytes:
    with spool.path.open("rb") as file:
        return file.read(4 * HEADER)


def overwrite(spool: Spool, at: int, data: bytes) -> None:
    with spool.path.open("r+b") as file:
        file.seek(at)
        file.write(data)


@pytest.fixture
def spool(tmp_path: Path) -> Iterator[Spool]:
    with closing(Spool(tmp_path)) as made:
        assert (made.id, made.read()) == ("", [])
        made.clear("s/1")
        yield made


def test_records_of_an_earlier_round_do_not_return(spool: Spool) -> None:
    assert spool.append([transaction(1), transaction(2)])
    assert spool.append([transaction(3)])
    assert stored(spool) == [transaction(1), transaction(2), transaction(3)]
    spool.rewind()
    assert spool.append([transaction(4)])
    assert stored(spool) == [transaction(4)]
    id = spool.id
    spool.clear("s/1")
    assert stored(spool) == []
    assert Spool(spool.path.parent).id == id


def test_a_write_that_is_cut_off_is_no_damage(spool: Spool) -> None:
    """Any of its sectors may have reached the disk, at the start of a round or later."""
    spool.append([transaction(1, 1000)])
    spool.append([transaction(2, 100)])
    spool.rewind()
    kept: list[Transaction] = []
    for txid in (3, 4):
        before = start_of(spool)
        spool.append([transaction(txid, 1000)])
        after = start_of(spool)
        changed = [at for at in range(HEADER, len(after), SECTOR) if before[at:][:SECTOR] != after[at:][:SECTOR]]
        assert len(changed) == 3
        for lost in [*combinations(changed, 1), *combinations(changed, 2)]:
            for at in lost:
                overwrite(spool, at, before[at : at + SECTOR])
            assert reopen(spool) == (kept, False)
            overwrite(spool, 0, after)
        kept.append(transaction(txid, 1000))


# Offsets in a write of three sectors: each field of the stamp, the record's lengths, and the content.
FLIPS = [0, 11, 12, 17, 18, 22, 26, 43, 44, 100, SECTOR + 100, 2 * SECTOR + 30]


@pytest.mark.parametrize("intact", [0, 2], ids=["first write", "last write"])
def test_damage_is_not_taken_for_the_end(spool: Spool, intact: int) -> None:
    written = [transaction(txid, 1000) for txid in (1, 2, 3)]
    for each in written:
        spool.append([each])
    content = start_of(spool)
    start = HEADER + SECTOR + intact * 3 * SECTOR
    damages = [(start + at, bytes([content[start + at] ^ 1])) for at in FLIPS]
    damages += [(start, bytes(SECTOR)), (start + SECTOR, bytes(SECTOR)), (start, bytes(4096))]
    for at, damage in damages:
        overwrite(spool, at, damage)
        assert reopen(spool) == (written[:intact], True), at - start
        overwrite(spool, 0, content)
    os.truncate(spool.path, start)
    assert reopen(spool) == (written[:intact], True)


@pytest.mark.parametrize("is_first", [True, False])
def test_a_write_that_the_disk_has_lost_before_a_later_one(spool: Spool, is_first: bool) -> None:
    if is_first:
        spool.rewind()
    before = start_of(spool)
    spool.append([transaction(1)])
    spool.append([transaction(2)])
    overwrite(spool, 0, before[: HEADER + SECTOR * (1 if is_first else 2)])
    assert reopen(spool) == ([], True)


def test_damage_after_the_end_does_not_matter(spool: Spool) -> None:
    spool.append([transaction(1)])
    overwrite(spool, HEADER + 3 * SECTOR, bytes(4096))
    assert reopen(spool) == ([transaction(1)], False)


def test_a_damaged_spool_is_replaced(spool: Spool, caplog: pytest.LogCaptureFixture) -> None:
    id = spool.id
    overwrite(spool, HEADER, b"damage")
    spool.read()
    spool.clear("s/1")
    assert caplog.messages == [f"{spool.path} is damaged after byte 4096. Check the disk."]
    assert spool.id not in ("", id)
    assert not spool.is_damaged
    assert reopen(spool) == ([], False)


def test_a_restart_begins_a_later_round(spool: Spool) -> None:
    spool.rewind()
    spool.append([transaction(1, 2000)])
    with closing(Spool(spool.path.parent)) as restarted:
        restarted.clear("s/1")
        restarted.append([transaction(2)])
    assert reopen(spool) == ([transaction(2)], False)


def test_nothing_follows_a_failed_write_in_its_round(spool: Spool, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", lambda *arguments: SECTOR)
        with pytest.raises(OSError, match="No space"):
            spool.append([transaction(1, 2000)])
    assert not spool.append([transaction(2)])
    spool.rewind()
    assert spool.append([transaction(2)])


def test_the_spool_names_its_grant(spool: Spool) -> None:
    spool.rewind()
    spool.append([transaction(1)])
    restarted = Spool(spool.path.parent)
    restarted.read()
    assert [restarted.is_outdated(followed) for followed in ("s/1", "s/2", "")] == [False, True, False]
    spool.clear("")
    assert not spool.is_outdated("s/2")


def test_the_size_is_limited(spool: Spool) -> None:
    assert spool.append([transaction(1, MAX_SIZE // 2)])
    assert not spool.append([transaction(2, MAX_SIZE // 2)])
    assert [each.position.txid for each in stored(spool)] == [1]


@pytest.mark.parametrize("content", [None, "", "[]", '{"version": 3, "id": "a"}', DAMAGED_VERSION])
def test_a_lost_file_takes_its_id_along(spool: Spool, content: str | None) -> None:
    id = spool.id
    if content is None:
        spool.path.unlink()
    else:
        spool.path.write_text(content)
    assert Spool(spool.path.parent).id == ""
    spool.clear("s/1")
    assert spool.id not in ("", id)


RECORD = bytes.fromhex("0000000000000007 8aaaaaaaaaaaaaaa 0002 00000003") + b"db\7\7\7"


def test_version_1_opens_and_keeps_its_id(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    content = b'{"version": 1, "id": "0a"}'.ljust(HEADER) + bytes.fromhex("c991558c") + RECORD
    (tmp_path / "spool").write_bytes(content + bytes.fromhex("c991558c") + RECORD)
    with closing(Spool(tmp_path)) as found:
        assert (found.id, found.read()) == ("0a", [transaction(7, 3, "db")])
        assert not found.is_outdated("s/2")
        with monkeypatch.context() as patch:
            # The process ends before its first write to the new file.
            patch.setattr(os, "pwrite", lambda descriptor, data, at: len(data))
            found.clear("s/1")
        assert reopen(found) == ([], False)
        found.clear("s/1")
        found.append([transaction(8)])
    assert Spool(tmp_path).id == "0a"
    assert reopen(found) == ([transaction(8)], False)


def test_format_has_not_changed(spool: Spool) -> None:
    spool.append([transaction(7, 3, "db")])
    header = f'{{"version": 2, "id": "{spool.id}", "sectors": 16376}}'.ljust(HEADER).encode()
    stamp = bytes.fromhex("6375a4c3 0000000000000001 ea34374c 0001 0000001b c991558c")
    assert start_of(spool).startswith(header)
    assert start_of(spool)[HEADER + SECTOR :][:SECTOR] == (stamp + RECORD).ljust(SECTOR, b"\0")
    assert spool.path.stat().st_size == MAX_SIZE
