"""How often the supervisor reads LiteFS's special files. A plain directory stands in for the mount."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django._litefs.supervisor.processes import mount_watch


def test_a_primary_reads_them_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".lag").write_text("0")
    (tmp_path / "db").touch()
    read_mount = Mock(wraps=mount_watch.read_mount)
    monkeypatch.setattr(mount_watch, "read_mount", read_mount)
    monkeypatch.setattr(mount_watch, "_FILES_INTERVAL", 0)
    watch = mount_watch.MountWatch(tmp_path, ["db"], lambda: None)
    watch._loop = Mock()
    for _ in range(10):
        watch.check()
    assert watch.report.is_primary
    assert read_mount.call_count == 2

    # As after an unmount: a writable file on another device.
    (tmp_path / ".lag").unlink()
    (tmp_path / "db").unlink()
    (tmp_path / "db").symlink_to("/dev/null")
    watch.check()
    assert not watch.report.is_up
