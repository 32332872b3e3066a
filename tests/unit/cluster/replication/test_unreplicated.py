"""Saving and deleting LTX files. The files are minimal; tests/cluster/raft/test_raft.py has real ones."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from litefs_django.cluster.replication import unreplicated
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import LtxFiles, all_ltx_files, txids
from litefs_django.system.atomic_file import AtomicFile


@pytest.fixture
def data_path(tmp_path: Path) -> Path:
    """A data directory with the databases a and b, each with transactions 1 to 5."""
    for name in ("a", "b"):
        for txid in range(1, 6):
            write_ltx(tmp_path, name, txid)
    return tmp_path


def ltx_file(data_path: Path, name: str, txid: int) -> Path:
    return data_path / "dbs" / name / "ltx" / f"{txid:016x}-{txid:016x}.ltx"


def write_ltx(data_path: Path, name: str, txid: int, history: int = 0, *, before: int = 0) -> None:
    """Write a new LTX file with the checksums of `history`, and of `before` for the transaction before it."""
    file = ltx_file(data_path, name, txid)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)
    checksums = (bytes.fromhex(it.checksum) for it in (position(txid - 1, before), position(txid, history)))
    file.write_bytes(bytes(40) + f"{name} {txid}".encode().join(checksums) + bytes(8))


def position(txid: int, history: int = 0) -> Position:
    return Position(txid, f"{0x8000000000000000 | history << 8 | txid:016x}")


def save(data_path: Path, last_shared_txids: dict[str, int]) -> None:
    unreplicated.save(data_path, all_ltx_files(data_path), last_shared_txids)


def copy(data_path: Path, name: str, txid: int, *, is_canceled: bool = False) -> Path | None:
    """Copy the database after this saved transaction, and return the copy."""
    (data_path / "dbs" / name / "database").write_bytes(bytes(100))
    last = max((data_path / unreplicated.DIRECTORY / name).glob(f"*-{txid:016x}.*.ltx"))
    unreplicated.copy_database(data_path, last, lambda: is_canceled)
    copy = last.with_suffix(".sqlite3")
    return copy if copy.exists() else None


def summary(data_path: Path) -> list[tuple[str, int, int, int]]:
    return [(it.database, it.count, it.first, it.last) for it in unreplicated.find(data_path)]


def test_ltx_files_by_txid(tmp_path: Path) -> None:
    for first, last in ((1, 4), (5, 5), (6, 8), (9, 9)):
        (tmp_path / f"{first:016x}-{last:016x}.ltx").touch()
    (tmp_path / "note.ltx").touch()
    files = LtxFiles(tmp_path)
    assert (files.last, LtxFiles(tmp_path / "none").last) == (9, 0)
    assert [txids(file.name) for file in files.above(6)] == [(9, 9), (6, 8)]
    found = [(files.beginning(txid), files.ending(txid)) for txid in range(11)]
    begins, ends = (
        [txid for txid, of in enumerate(column) if of and txid in txids(of.name)] for column in zip(*found, strict=True)
    )
    assert (begins, ends) == ([1, 5, 6, 9], [4, 5, 8, 9])


def test_save_files_after_the_last_shared_txid(data_path: Path) -> None:
    for _ in range(2):  # saving twice has no further effect
        save(data_path, {"a": 3, "b": 5})
        assert summary(data_path) == [("a", 2, 4, 5)]


def test_save_copies_without_hard_links(data_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*args: object) -> None:
        raise OSError(errno.EXDEV, "another file system")

    monkeypatch.setattr(os, "link", refuse)
    save(data_path, {"a": 3})
    assert summary(data_path) == [("a", 2, 4, 5)]
    unreplicated.delete_replicated(data_path, {"a"})
    assert summary(data_path) == []


def test_failed_copy_does_not_count_as_saved(data_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk is full during the first attempt. Both errors are faked."""

    def link(source: Path, target: Path) -> None:
        # Linux checks the target first.
        raise OSError(errno.EEXIST if target.exists() else errno.EXDEV, "no link")

    def copy_a_part(source: Path, target: Path, **options: object) -> None:
        target.write_bytes(b"cut short")
        raise OSError(errno.ENOSPC, "disk full")

    monkeypatch.setattr(os, "link", link)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(shutil, "copyfile", copy_a_part)
        with pytest.raises(OSError, match="disk full"):
            save(data_path, {"a": 4})
    save(data_path, {"a": 4})
    (saved,) = (data_path / unreplicated.DIRECTORY / "a").iterdir()
    original = ltx_file(data_path, "a", 5)
    assert saved.read_bytes() == original.read_bytes()
    assert saved.stat().st_mtime_ns == original.stat().st_mtime_ns


def test_delete_replicated(data_path: Path) -> None:
    save(data_path, {"a": 2, "b": 4})
    # The primary sent transaction 4 again, and another transaction 5.
    write_ltx(data_path, "a", 4)
    write_ltx(data_path, "a", 5, history=1)
    unreplicated.delete_replicated(data_path, {"a"})
    assert summary(data_path) == [("a", 1, 5, 5), ("b", 1, 5, 5)], "b is not compared yet"


def test_transaction_without_a_later_ltx_file_is_not_deleted(data_path: Path) -> None:
    save(data_path, {"a": 4})
    ltx_file(data_path, "a", 5).unlink()
    unreplicated.delete_replicated(data_path, {"a"})
    assert summary(data_path) == [("a", 1, 5, 5)]


def test_removed_ltx_file_is_replaced_by_the_one_after_it(data_path: Path) -> None:
    save(data_path, {"a": 1, "b": 1})
    for txid in (2, 3):
        ltx_file(data_path, "a", txid).unlink()
        ltx_file(data_path, "b", txid).unlink()
    for txid in (4, 5):
        write_ltx(data_path, "b", txid, history=1, before=1)
    unreplicated.delete_replicated(data_path, {"a", "b"})
    assert summary(data_path) == [("b", 4, 2, 5)], "b has another history after 3"


def test_incomplete_file_is_not_deleted(data_path: Path) -> None:
    save(data_path, {"a": 1, "b": 3})
    third, *_ = (data_path / unreplicated.DIRECTORY / "a").glob(f"{3:016x}-*")
    third.unlink()
    third.write_bytes(b"cut short")
    (third.parent / "x.ltx").touch()
    unreplicated.delete_replicated(data_path, {"a", "b"})
    assert summary(data_path) == [("a", 1, 3, 3)]


def test_copy_is_deleted_with_its_last_transaction(data_path: Path) -> None:
    save(data_path, {"a": 3, "b": 3})
    copies = {name: copy(data_path, name, 5) for name in ("a", "b")}
    assert {it.database: it.copy for it in unreplicated.find(data_path)} == {it: str(copies[it]) for it in copies}
    write_ltx(data_path, "b", 5, history=1)
    unreplicated.delete_replicated(data_path, {"a", "b"})
    (left,) = unreplicated.find(data_path)
    assert (left.database, left.count, left.copy) == ("b", 1, str(copies["b"]))
    unreplicated.dismiss(data_path)
    assert not [file for file in (data_path / unreplicated.DIRECTORY).rglob("*") if file.is_file()]


def test_copy_is_canceled(data_path: Path) -> None:
    save(data_path, {"a": 3})
    assert copy(data_path, "a", 5, is_canceled=True) is None
    assert unreplicated.find(data_path)[0].copy is None


def test_unfinished_copy_is_deleted(data_path: Path) -> None:
    """The machine lost power during the copy."""
    save(data_path, {"a": 4})
    (saved,) = (data_path / unreplicated.DIRECTORY / "a").iterdir()
    with AtomicFile(saved.with_suffix(".sqlite3")) as part:
        unfinished = part.path.rename(saved.parent / "unfinished")
    unfinished.rename(part.path)
    unreplicated.dismiss(data_path)
    assert list(saved.parent.iterdir()) == []


def test_copy_needs_space_for_two_databases(data_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save(data_path, {"a": 3})
    monkeypatch.setattr(unreplicated, "free_space", lambda path: 199)
    with pytest.raises(OSError, match="MB needed"):
        copy(data_path, "a", 5)
    monkeypatch.setattr(unreplicated, "free_space", lambda path: 200)
    assert copy(data_path, "a", 5)


def test_database_name_with_brackets(tmp_path: Path) -> None:
    write_ltx(tmp_path, "a[1]", 1)
    save(tmp_path, {"a[1]": 0})
    assert summary(tmp_path) == [("a[1]", 1, 1, 1)]
    unreplicated.delete_replicated(tmp_path, {"a[1]"})
    assert summary(tmp_path) == []


def test_two_histories_with_the_same_txid_are_saved(data_path: Path) -> None:
    save(data_path, {"a": 4})
    write_ltx(data_path, "a", 5, history=1)
    save(data_path, {"a": 4})
    assert summary(data_path) == [("a", 1, 5, 5), ("a", 1, 5, 5)]


def test_dismiss(data_path: Path) -> None:
    assert unreplicated.dismiss(data_path) == []
    save(data_path, {"a": 3})
    assert [it.count for it in unreplicated.dismiss(data_path)] == [2]
    assert summary(data_path) == []
    assert ltx_file(data_path, "a", 5).exists()


def test_directory_is_not_listed_for_each_deleted_file(data_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for txid in range(6, 50):
        write_ltx(data_path, "a", txid)
    save(data_path, {"a": 1})
    glob = create_autospec(Path.glob, side_effect=Path.glob)
    monkeypatch.setattr(Path, "glob", glob)
    unreplicated.delete_replicated(data_path, {"a"})
    assert glob.call_count < 5
    assert summary(data_path) == []


def test_other_files_are_not_saved(data_path: Path) -> None:
    ltx_file(data_path, "a", 6).with_suffix(".ltx.tmp").touch()
    (data_path / "dbs" / "a" / "ltx" / "note.ltx").touch()
    save(data_path, {"a": 5})
    assert summary(data_path) == []


# This node's history ends at 5.
@pytest.mark.parametrize(
    ("own_start", "later_starts", "last_shared_txid"),
    [
        pytest.param(None, [position(5)], 5, id="replica, equal to the new primary"),
        pytest.param(None, [position(3)], 3, id="replica, ahead of the new primary"),
        pytest.param(None, [position(8)], None, id="replica, behind the new primary"),
        pytest.param(None, [position(3, history=1)], None, id="replica, unknown history"),
        pytest.param(None, [position(3), position(9)], 3, id="replica, ahead of a primary in between"),
        pytest.param(
            None,
            [position(3), position(4, history=1)],
            3,
            id="replica, ahead of a primary in between with an unknown history",
        ),
        pytest.param(2, [position(4)], 4, id="primary, last transaction not sent"),
        pytest.param(2, [position(5)], 5, id="primary, all transactions sent"),
        pytest.param(2, [position(4), position(9)], 4, id="primary, second successor ahead"),
        pytest.param(2, [position(4), position(3)], 3, id="primary, second successor behind the first"),
        pytest.param(2, [position(4, history=1)], 2, id="primary, successor with another history"),
        pytest.param(2, [], 2, id="primary, no successor known"),
        pytest.param(2, [position(9)], 2, id="primary, successor ahead"),
    ],
)
def test_last_shared_txids(
    data_path: Path, own_start: int | None, later_starts: list[Position], last_shared_txid: int | None
) -> None:
    own = None if own_start is None else {"a": position(own_start)}
    found = unreplicated.last_shared_txids(all_ltx_files(data_path), own, [{"a": start} for start in later_starts])
    assert found.get("a") == last_shared_txid


def test_database_created_as_the_primary_is_unshared(data_path: Path) -> None:
    assert unreplicated.last_shared_txids(all_ltx_files(data_path), {"a": position(2)}, [{"a": position(5)}]) == {
        "a": 5,
        "b": 0,
    }


def test_commits_with_the_same_time_are_one_history(tmp_path: Path) -> None:
    for txid in range(1, 21):
        write_ltx(tmp_path, "a", txid)
        os.utime(ltx_file(tmp_path, "a", txid), (1000, 1000))
    save(tmp_path, {"a": 0})
    assert summary(tmp_path) == [("a", 20, 1, 20)]
