import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.ipc import shared_mounts
from litefs_django.supervisor.start.directory_locks import lock_directory, lock_mount_path, prepare_shared_directories
from litefs_django.system.errors import SupervisorError
from tests.support.messages import IN_USE


def test_creates_and_locks_the_directory(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    umask = os.umask(0o077)
    try:
        descriptor = lock_directory("RUN_PATH", path)
    finally:
        os.umask(umask)
    assert path.stat().st_mode & 0o777 == 0o700
    assert path.parent.stat().st_mode & 0o777 == 0o755
    with pytest.raises(SupervisorError, match=r'LITEFS\["DATA_PATH"\]: .* in use by .* its own MOUNT_PATH'):
        lock_directory("DATA_PATH", path)
    os.close(descriptor)
    descriptor = lock_directory("RUN_PATH", path)
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_only_a_dead_shared_directory_is_unmounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mount is a fake, which first times out, and then has no process."""
    settings = Mock(shared_directories=[("media", tmp_path)])
    release = Mock()
    monkeypatch.setattr(shared_mounts, "is_mounted", lambda path: True)
    monkeypatch.setattr(shared_mounts, "release", release)
    monkeypatch.setattr(os, "statvfs", Mock(side_effect=[TimeoutError(), OSError(errno.ENOTCONN, "not connected")]))
    with pytest.raises(SupervisorError, match=IN_USE):
        prepare_shared_directories(settings)
    release.assert_not_called()
    prepare_shared_directories(settings)
    release.assert_called_once()


def test_not_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(SupervisorError, match=r'LITEFS\["RUN_PATH"\].*cannot be used'):
        lock_directory("RUN_PATH", tmp_path / "file")
    with pytest.raises(SupervisorError, match=r'LITEFS\["RUN_PATH"\].*cannot be used'):
        lock_directory("RUN_PATH", tmp_path / "file" / "run")


@pytest.mark.parametrize("setting", ["DATA_PATH", "RUN_PATH"])
def test_directory_with_other_files(tmp_path: Path, setting: str) -> None:
    (tmp_path / "manage.py").touch()
    mode = tmp_path.stat().st_mode
    with pytest.raises(SupervisorError, match=rf'LITEFS\["{setting}"\].*contains other files \(manage.py\)'):
        lock_directory(setting, tmp_path)
    assert tmp_path.stat().st_mode == mode


@pytest.mark.parametrize(
    ("setting", "names"),
    [
        ("DATA_PATH", []),
        ("DATA_PATH", ["lost+found"]),
        ("DATA_PATH", ["clusterid"]),
        ("DATA_PATH", ["raft", "brought-0123456789abcdef"]),
        ("DATA_PATH", ["clusterid", "dbs", "notes"]),
        ("DATA_PATH", ["raft", "alerts.json", ".alerts.json.litefs_part"]),  # of a witness
        ("RUN_PATH", ["overload", "signals", "db.sqlite3.writer_lock", ".node.7"]),
        ("RUN_PATH", ["alerts-config.json", "lease.json", "lease-options.json"]),  # after a failed first start
        ("RUN_PATH", ["worker-1f0c9a"]),  # litefs_worker ran first
        ("RUN_PATH", ["node.json", "gunicorn.sock"]),
    ],
)
def test_directory_of_litefs(tmp_path: Path, setting: str, names: list[str]) -> None:
    for name in names:
        (tmp_path / name).mkdir()
    tmp_path.chmod(0o755)
    os.close(lock_directory(setting, tmp_path))
    assert tmp_path.stat().st_mode & 0o777 == 0o700


def test_mount_path_with_files_is_unlocked_again(tmp_path: Path) -> None:
    (tmp_path / "db.sqlite3").write_text("data")
    with pytest.raises(SupervisorError, match=r"is not empty \(db.sqlite3\)"):
        lock_mount_path(tmp_path)
    (tmp_path / "db.sqlite3").unlink()
    os.close(lock_directory("MOUNT_PATH", tmp_path))
