"""How often the supervisor reads LiteFS's special files. A plain directory stands in for the mount."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.supervisor.processes import mount_watch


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


@pytest.mark.parametrize("event", ["lease", "unmount"])
def test_a_replica_trusts_the_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str) -> None:
    (tmp_path / ".lag").write_text("5")
    (tmp_path / ".primary").write_text("b")
    (tmp_path / "db").touch(0o444)
    mount = tmp_path / "mount"
    mount.symlink_to(tmp_path)
    monkeypatch.setattr(mount_watch, "_FILES_INTERVAL", 3600)
    is_lease_elsewhere = Mock(return_value=True)
    watch = mount_watch.MountWatch(mount, ["db"], lambda: None, is_lease_elsewhere=is_lease_elsewhere)
    watch._loop = Mock()
    read = Mock(wraps=watch._read)
    monkeypatch.setattr(watch, "_read", read)
    for _ in range(10):
        watch.check()
    assert read.call_count == 2

    (tmp_path / "db").chmod(0o666)
    assert not watch.is_surely_replica(), "the fence always asks LiteFS"
    if event == "lease":
        is_lease_elsewhere.return_value = False
    else:
        mount.unlink()
        mount.symlink_to("/proc")
    watch.check()
    assert watch.report.is_primary if event == "lease" else not watch.report.is_up
