"""The backup in a directory."""

import os
import random
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from litefs_django.backup.errors import BackupError
from litefs_django.backup.store import BackupStore
from tests.unit.backup.scenario import check, play
from tests.unit.backup.simulation import DAY, Clock, Node


def test_all_operations(clock: Clock, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    assert check(f"file://{tmp_path}/store")[0].level == "ok"
    assert not list((tmp_path / "store").iterdir())
    play(BackupStore(f"file://{tmp_path}/store"), tmp_path)


def test_failing_write(tmp_path: Path) -> None:
    """Nothing appears, and nothing stays behind."""

    def content() -> Iterator[bytes]:
        yield random.randbytes(1 << 20)
        raise BackupError("failed")

    with pytest.raises(BackupError, match="failed"):
        BackupStore(f"file://{tmp_path}").storage.write("ltx/0/file", content(), 1 << 21)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_directory_that_cannot_be_made(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BackupError, match=r"^file://"):
        BackupStore(f"file://{tmp_path}/file/store")


def test_missing_directory(tmp_path: Path) -> None:
    """It is not created again: its disk may not be mounted."""
    store = BackupStore(f"file://{tmp_path}/store")
    (tmp_path / "store").rmdir()
    for use in (lambda: BackupStore(store.url, mkdir=False), lambda: store.files(0), lambda: store.write_json("a", {})):
        with pytest.raises(BackupError, match="Is the disk mounted"):
            use()
    assert not (tmp_path / "store").exists()


def test_the_owner_deletes_abandoned_files(clock: Clock, tmp_path: Path) -> None:
    """The file is still new when the process starts again."""
    abandoned = tmp_path / "store/tmp/abandoned"
    abandoned.parent.mkdir(parents=True)
    abandoned.touch()
    clock.now = abandoned.stat().st_ctime
    node = Node(tmp_path / "node", BackupStore(f"file://{tmp_path}/store", mkdir=False))
    node.write()
    assert abandoned.exists()
    node.wait(DAY)
    assert node.error is None
    assert not abandoned.exists()


@pytest.mark.parametrize(
    ("umask", "directory_mode", "is_own_group", "expected"),
    [
        (0o022, 0o755, True, 0o640),
        (0o077, 0o700, True, 0o600),
        (0o002, 0o775, True, 0o660),
        (0o002, 0o2775, False, 0o660),
        # In these two, a node with another user id reads the file as neither its owner nor its group.
        (0o002, 0o775, False, 0o664),
        (0o022, 0o777, True, 0o644),
    ],
)
def test_file_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, umask: int, directory_mode: int, is_own_group: bool, expected: int
) -> None:
    """A fake `os.getegid` stands for a directory of another group."""
    (tmp_path / "tmp").mkdir()
    (tmp_path / "tmp").chmod(directory_mode)
    group = (tmp_path / "tmp").stat().st_gid
    monkeypatch.setattr(os, "getegid", lambda: group if is_own_group else group + 1)
    former_umask = os.umask(umask)
    try:
        BackupStore(f"file://{tmp_path}").write_json("file", {})
    finally:
        os.umask(former_umask)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == expected
