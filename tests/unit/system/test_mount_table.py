import os
from pathlib import Path

import pytest

from litefs_django.system import mount_table
from litefs_django.system.mount_table import is_mounted, litefs_devices

LINE = b"46 27 0:43 / %s rw,nosuid,nodev,relatime shared:1 - fuse %s rw,user_id=0\n"


@pytest.fixture
def mountinfo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A fake mount table, for mounts that a test should not create."""
    path = tmp_path / "mountinfo"
    monkeypatch.setattr(mount_table, "MOUNTINFO", str(path))
    return path


def test_exact_path(mountinfo: Path) -> None:
    mountinfo.write_bytes(LINE % (b"/srv/litefs", b"litefs"))
    assert is_mounted(Path("/srv/litefs"))
    assert not is_mounted(Path("/srv"))
    assert not is_mounted(Path("/srv/litefs2"))
    assert litefs_devices() == {os.makedev(0, 43)}


def test_other_file_systems(mountinfo: Path) -> None:
    mountinfo.write_bytes(LINE % (b"/srv/litefs", b"sshfs") + b"21 1 8:1 / / rw - ext4 /dev/sda litefs\n")
    assert not is_mounted(Path("/srv/litefs"))
    assert not is_mounted(Path("/"))
    assert not litefs_devices()


def test_escaped_path(mountinfo: Path) -> None:
    mountinfo.write_bytes(LINE % (rb"/a\040b\134c\303\274", b"litefs"))
    assert is_mounted(Path("/a b\\cü"))
