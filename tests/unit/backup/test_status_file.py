import time
from pathlib import Path

from litefs_django.backup.status_file import NAME, BackupStatus, StatusFile, parse, read


def test_primary(tmp_path: Path) -> None:
    file = StatusFile(tmp_path)
    assert read(tmp_path) == {}
    status = BackupStatus(complete_at=5.0, stored=7, proved_at=3.0)
    file.set("a", status)
    file.set("b", BackupStatus(complete_at=6.0, stored=1))
    file.write()
    assert read(tmp_path) == {"a": status, "b": BackupStatus(complete_at=6.0, stored=1)}
    assert (tmp_path / NAME).stat().st_mode & 0o777 == 0o600


def test_errors(tmp_path: Path) -> None:
    """The time of the first one remains until storing works again, also if the process restarts."""
    file = StatusFile(tmp_path)
    file.set("a", BackupStatus(complete_at=5.0, stored=7))
    file.write()
    before = time.time()
    file = StatusFile(tmp_path)
    file.set("a", BackupStatus(error="first"))
    file.write()
    first = read(tmp_path)["a"]
    assert (first.complete_at, first.error) == (5.0, "first")
    assert first.error_since is not None
    assert before <= first.error_since <= time.time()
    file = StatusFile(tmp_path)
    file.set("a", BackupStatus(complete_at=9.0, stored=8, error="second"))
    file.write()
    assert read(tmp_path)["a"] == BackupStatus(9.0, 8, None, "second", first.error_since)
    file.set("a", BackupStatus(complete_at=10.0, stored=8))
    file.write()
    assert read(tmp_path)["a"].error_since is None


def test_replica(tmp_path: Path) -> None:
    """It stores nothing, so it is not behind. The file is not written each second."""
    file = StatusFile(tmp_path)
    file.set("a", BackupStatus(complete_at=5.0, stored=7, proved_at=3.0))
    file.write()
    before = time.time()
    file.set_replica("a")
    file.write()
    first = read(tmp_path)["a"]
    assert first == BackupStatus(first.complete_at)
    assert before <= (first.complete_at or 0.0) <= time.time()
    file.set_replica("a")
    file.write()
    assert read(tmp_path)["a"] == first


def test_directory_without_space(tmp_path: Path) -> None:
    """The backup process continues."""
    file = StatusFile(tmp_path / "missing")
    file.set("a", BackupStatus(complete_at=5.0, stored=7))
    file.write()
    (tmp_path / "missing").mkdir()
    file.set("a", BackupStatus(complete_at=6.0, stored=7))
    file.write()
    assert read(tmp_path / "missing")["a"].complete_at == 6.0


def test_other_content(tmp_path: Path) -> None:
    """Another release may have written the file, or a crash of the machine may have damaged it."""
    assert parse({"a": {"stored": 7, "new": 1}}) == {"a": BackupStatus(stored=7)}
    for content in ("", "[]"):
        (tmp_path / NAME).write_text(content)
        assert read(tmp_path) == {}
