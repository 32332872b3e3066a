"""The move of local files to DATA_PATH. The error of a second file system is a fake."""

import errno
import os
import shutil
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.directories import originals
from litefs_django.directories.originals import Originals
from litefs_django.ipc import shared_mounts


class Crash(BaseException):
    pass


@pytest.fixture
def local(tmp_path: Path) -> Path:
    (tmp_path / "local/d").mkdir(parents=True)
    (tmp_path / "local/d/a").write_text("a")
    return tmp_path / "local"


@pytest.fixture
def other_disk(local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rename = Path.rename

    def rename_on_one_disk(source: Path, target: Path) -> Path:
        if source.is_relative_to(local):
            raise OSError(errno.EXDEV, "another file system")
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", rename_on_one_disk)
    monkeypatch.setattr(originals, "wanted_space", lambda path: 1000)


def take(local: Path, *names: str) -> dict[str, str]:
    return Originals(local.parent, "media").take(local, names, lambda: None)


def kept(local: Path) -> dict[str, str]:
    root = local.parent / "originals"
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


def test_an_original_replaces_no_earlier_one(local: Path) -> None:
    for content in ("a", "a", "b"):
        local.chmod(0o755)  # without root, it is sealed by its mode
        (local / "d").mkdir(exist_ok=True)
        (local / "d/a").write_text(content)
        assert take(local, "d/a") == {}
        assert os.listdir(local) == []
    assert kept(local) == {"media/d/a": "a", "media.2/d/a": "b"}


def test_an_original_goes_through_no_link(local: Path, tmp_path: Path) -> None:
    (tmp_path / "originals/media").mkdir(parents=True)
    (tmp_path / "originals/media/d").symlink_to(tmp_path)
    assert take(local, "d/a") == {}
    assert (tmp_path / "originals/media.2/d/a").read_text() == "a"


def test_a_directory_outside_of_the_project(local: Path) -> None:
    Originals(local.parent, "../../uploads").take(local, ["d/a"], lambda: None)
    assert kept(local) == {".._.._uploads/d/a": "a"}


def test_sealed_directories_stay_sealed(local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)  # root would seal with a mount
    (local / "d/stays").touch()
    shared_mounts.seal(local)
    assert take(local, "d/a") == {}
    assert [path.stat().st_mode & stat.S_IWUSR for path in (local, local / "d")] == [0, 0]
    shared_mounts.release(local)


@pytest.mark.usefixtures("other_disk")
@pytest.mark.parametrize("syncs", range(5))
def test_a_crash_between_two_disks_loses_nothing(local: Path, monkeypatch: pytest.MonkeyPatch, syncs: int) -> None:
    (local / "link").symlink_to("d/a")
    with monkeypatch.context() as patch:
        patch.setattr(originals, "sync", Mock(side_effect=[*[None] * syncs, Crash]))
        with pytest.raises(Crash):
            take(local, "d/a", "link")
    assert (local / "d/a").read_text() == "a"
    assert take(local, "d/a", "link") == {}
    assert os.listdir(local) == []
    assert kept(local) == {"media/d/a": "a", "media/link": "a"}


@pytest.mark.usefixtures("other_disk")
def test_a_copy_leaves_the_space_for_the_databases(local: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(originals, "free_space", lambda path: 1000)
    monkeypatch.delattr(shutil, "copy2")
    assert take(local, "d/a") == {"d/a": os.strerror(errno.ENOSPC)}
    assert (local / "d/a").read_text() == "a"
