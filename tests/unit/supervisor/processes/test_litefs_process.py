"""Faults of LiteFS that were seen on busy machines, and cannot be caused on purpose."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from litefs_django.supervisor.processes import mount_cleanup
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.processes.mount_watch import MountReport


class StuckProcess:
    """Survives SIGKILL. `is_gone` is True then, as for ChildProcess."""

    returncode = None
    is_gone = False

    def stop(self, grace: float) -> None:
        self.is_gone = True


def test_aborts_the_mount(monkeypatch: pytest.MonkeyPatch, logged: list[str]) -> None:
    aborted: list[Path] = []
    monkeypatch.setattr(mount_cleanup, "abort", aborted.append)
    config: Any = SimpleNamespace(mount_path=Path("/litefs"), data_path=Path("/data"))
    unused: Any = None
    litefs = LiteFSProcess(config, unused, unused, unused, unused, unused)
    monkeypatch.setattr(litefs, "_node_file", SimpleNamespace(mark_mount_down=lambda: None))
    monkeypatch.setattr(litefs, "_litefs", StuckProcess())
    monkeypatch.setattr(litefs, "_mount_watch", SimpleNamespace(report=MountReport()))
    litefs.ensure_running()
    assert not aborted
    litefs.kill()
    for _ in range(2):
        litefs.ensure_running()
    assert aborted == [Path("/litefs")]
    assert len(logged) == 1


def test_stop_ends_although_litefs_cannot_exit(monkeypatch: pytest.MonkeyPatch, logged: list[str]) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    lease = Mock()
    litefs = LiteFSProcess(Mock(data_path=Path("/data")), Mock(), Mock(), Mock(), Mock(), lease)
    cleanup = Mock()
    monkeypatch.setattr(litefs, "_cleanup", cleanup)
    monkeypatch.setattr(litefs, "_litefs", StuckProcess())
    monkeypatch.setattr(litefs, "_was_synced", True)
    for _ in litefs.stop():
        now += 1
        assert now < 10
    cleanup.abort_once.assert_called()
    cleanup.unmount.assert_called()
    lease.release_lease.assert_not_called()
    assert "LiteFS has not exited" in logged[-1]


@pytest.mark.parametrize(
    ("error", "is_stopping", "is_killed"),
    [
        (b"update shm: invalid argument", True, False),
        (b"write db page 57: invalidate db page: invalid argument", True, False),
        (b"update shm: invalid argument", False, True),
        (b"write db page 57: no space left on device", True, True),
    ],
)
def test_recovery_error(
    monkeypatch: pytest.MonkeyPatch, logged: list[str], error: bytes, is_stopping: bool, is_killed: bool
) -> None:
    config: Any = SimpleNamespace(data_path=Path("/data"))
    unused: Any = None
    litefs = LiteFSProcess(config, unused, unused, unused, unused, unused)
    monkeypatch.setattr(litefs, "_litefs", SimpleNamespace(is_stopping=is_stopping))
    litefs._check_line(b'state change recovery error (replica): db "db.sqlite3": checkpoint: ' + error)
    assert litefs._was_killed is bool(logged) is is_killed
