import fcntl
import os
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import IO, Any
from unittest.mock import Mock

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.db.backends.sqlite3 import opening
from litefs_django.db.backends.sqlite3.connection import GuardedConnection
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
from litefs_django.db.backends.sqlite3.opening import _remove_plain_wal, opening_parameters
from litefs_django.ipc.node_file import NodeFile
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError

TRY_TO_LOCK = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"


@pytest.fixture
def database_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DatabaseFile:
    """A missing database in a plain directory. A real LiteFS cannot be stopped between two system calls."""
    monkeypatch.setattr(opening, "get_watcher", Mock())
    mount = Mock(LiteFSMount)
    mount.device.return_value = tmp_path.stat().st_dev
    settings = parse_settings({"NODE": "web1", "MOUNT_PATH": tmp_path / "mount", "RUN_PATH": tmp_path / "run"}, {})
    settings.mount_path.mkdir()
    return DatabaseFile("default", settings.mount_path / "db", settings, mount, NodeFile(settings.run_path))


@pytest.mark.parametrize(
    ("content", "is_on_litefs", "stays"), [("", False, False), ("a", False, True), ("", True, True)]
)
def test_only_an_empty_plain_wal_is_removed(tmp_path: Path, content: str, is_on_litefs: bool, stays: bool) -> None:
    (wal := tmp_path / "db-wal").write_text(content)
    _remove_plain_wal(tmp_path / "db", tmp_path.stat().st_dev if is_on_litefs else -1)
    assert wal.exists() is stays


@pytest.mark.parametrize("flag", [os.O_DIRECTORY, os.O_CREAT], ids=["before the creation", "after the creation"])
def test_creating_keeps_the_locks_of_another_thread(
    database_file: DatabaseFile, monkeypatch: pytest.MonkeyPatch, flag: int
) -> None:
    real_open = os.open
    others: list[Future[IO[bytes]]] = []
    first_call = iter([True])

    def connect() -> IO[bytes]:
        opening_parameters(database_file)
        file = database_file.path.open("rb")
        fcntl.lockf(file, fcntl.LOCK_SH)
        return file

    def open_and_pause(path: Any, flags: int, *args: Any, **kwargs: Any) -> int:
        descriptor = real_open(path, flags, *args, **kwargs)
        if flags & flag and next(first_call, False):
            others.append(executor.submit(connect))
            wait(others, timeout=0.3)
        return descriptor

    with ThreadPoolExecutor() as executor, monkeypatch.context() as patch:
        patch.setattr(os, "open", open_and_pause)
        opening_parameters(database_file)
    with others[0].result():
        rival = subprocess.run(
            [sys.executable, "-c", TRY_TO_LOCK, database_file.path], capture_output=True, check=False
        )
    assert b"BlockingIOError" in rival.stderr


def test_litefs_stops_on_a_replica_without_data(database_file: DatabaseFile, monkeypatch: pytest.MonkeyPatch) -> None:
    database_file.path.touch(mode=0o444)
    monkeypatch.setattr(database_file.mount, "primary_name", Mock(side_effect=MountError("LiteFS does not answer")))
    with pytest.raises(LiteFSUnavailable, match="LiteFS does not answer"):
        opening_parameters(database_file)


def test_a_failed_opening_leaves_no_descriptor(database_file: DatabaseFile) -> None:
    path = database_file.path
    path.touch()
    state: dict[str, Any] = {"is_writable": True, "device": path.stat().st_dev, "generation": None, "role_changes": 0}
    with pytest.raises(TypeError, match="typo"):
        GuardedConnection(path, database_file=database_file, timeout=1, typo=1, **state)
    assert str(path) not in map(os.path.realpath, Path("/proc/self/fd").iterdir())
