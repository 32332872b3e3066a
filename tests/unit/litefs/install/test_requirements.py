import os
from pathlib import Path

import pytest

from litefs_django.litefs.install import requirements
from tests.unit.litefs.install.conftest import script


@pytest.fixture(autouse=True)
def _machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide everything that LiteFS needs, with an empty fuse.conf."""
    monkeypatch.setattr(requirements, "FUSE_DEVICE", os.devnull)
    monkeypatch.setattr(requirements, "FUSE_CONF", str(tmp_path / "fuse.conf"))
    monkeypatch.setattr(requirements, "_may_mount", lambda: True)
    monkeypatch.setattr(requirements, "_has_name", lambda: True)
    monkeypatch.setenv("PATH", str(tmp_path))
    script(tmp_path / "fusermount3", "")
    (tmp_path / "fuse.conf").write_text("")


def missing(is_root: bool, allow_other: bool = False) -> list[str]:
    found = requirements.missing_requirements(is_root, allow_other)
    assert all(requirement.command for requirement in found)
    return [requirement.missing for requirement in found]


def test_nothing_is_missing() -> None:
    assert missing(is_root=True) == []
    assert missing(is_root=False) == []


def test_missing_fusermount3(tmp_path: Path) -> None:
    (tmp_path / "fusermount3").unlink()
    assert missing(is_root=True) == ["fusermount3"]
    assert missing(is_root=False) == ["fusermount3"]


def test_missing_fuse_device(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requirements, "FUSE_DEVICE", str(tmp_path / "fuse"))
    expected = [f"{tmp_path}/fuse (No such file or directory)"]
    assert missing(is_root=True) == expected
    assert missing(is_root=False) == expected


def test_inaccessible_fuse_device(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace os.open, because root can open any device."""

    def refuse(path: str, flags: int) -> int:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("os.open", refuse)
    for is_root in (False, True):
        (found,) = requirements.missing_requirements(is_root, allow_other=False)
        assert found.missing == f"{os.devnull} (Permission denied)"
        assert found.command == f"chmod 666 {os.devnull}, as root"


def test_user_allow_other(tmp_path: Path) -> None:
    expected = [f"user_allow_other in {tmp_path}/fuse.conf"]
    conf = tmp_path / "fuse.conf"
    for text in ("", "#user_allow_other\n", "user_allow_others\n", "mount_max = 5 # user_allow_other\n"):
        conf.write_text(text)
        assert missing(is_root=False, allow_other=True) == expected
    assert missing(is_root=False, allow_other=False) == []
    assert missing(is_root=True, allow_other=True) == []
    conf.write_text("mount_max = 5\n  user_allow_other # for LiteFS\n")
    assert missing(is_root=False, allow_other=True) == []
    conf.unlink()
    assert missing(is_root=False, allow_other=True) == expected
