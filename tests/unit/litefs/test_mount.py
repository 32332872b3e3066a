"""Parts that need no running LiteFS. tests/mount/test_mount.py covers the others."""

from pathlib import Path

import pytest

from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError
from litefs_django.system.mount_table import litefs_devices
from tests.support.messages import NOT_MOUNTED


def test_plain_directory(tmp_path: Path) -> None:
    mount = LiteFSMount(tmp_path)
    assert mount.device() is None
    assert tmp_path.stat().st_dev not in litefs_devices()
    with pytest.raises(MountError, match=str(tmp_path)):
        mount.lag()
    with pytest.raises(MountError, match=rf"{NOT_MOUNTED} .* start it"):
        mount.is_primary("db.sqlite3")
    assert mount.position("db.sqlite3") is None
    assert mount.primary_name() is None


def test_missing_directory(tmp_path: Path) -> None:
    assert LiteFSMount(tmp_path / "missing").device() is None
