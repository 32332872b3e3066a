"""`litefs_files` with links in a shared directory, for which a local one stands."""

import os
from collections.abc import Mapping
from datetime import timedelta
from io import StringIO
from pathlib import Path

import pytest
from django.core.files.storage import FileSystemStorage
from django.core.management.base import CommandError, OutputWrapper

from litefs_django.files import actions


def fill(directory: Path, files: list[str], links: Mapping[str, object]) -> Path:
    directory.mkdir(exist_ok=True)
    for name in files:
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(name)
    for name, target in links.items():
        (directory / name).symlink_to(str(target))
    return directory


def described(directory: Path) -> dict[str, str]:
    paths = {str(path.relative_to(directory)): path for path in directory.rglob("*")}
    links = {name: f"-> {os.readlink(path)}" for name, path in paths.items() if path.is_symlink()}
    return {name: path.read_text() for name, path in paths.items() if path.is_file()} | links


@pytest.fixture
def command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> actions.Actions:
    fill(tmp_path / "outside", ["secret"], {})
    monkeypatch.setattr(actions, "_shared_storage", lambda: FileSystemStorage(tmp_path / "media"))
    return actions.Actions(OutputWrapper(StringIO()), OutputWrapper(StringIO()), verbosity=1)


def test_import(command: actions.Actions, tmp_path: Path) -> None:
    media = fill(tmp_path / "media", [], {"trap": "../outside", "last": "../outside/new"})
    links = {"inner": "d", "absolute": tmp_path / "old/d/a", "outer": "../outside", "chain": "outer/secret"}
    old = fill(tmp_path / "old", ["d/a", "trap/a", "last"], links | {"trap/link": "a"})
    for _ in range(2):
        with pytest.raises(CommandError, match=r"^5 of 8 "):
            command.import_files(old)
    assert described(media) == {
        "d/a": "d/a",
        "inner": "-> d",
        "absolute": "-> d/a",
        "trap": "-> ../outside",
        "last": "-> ../outside/new",
    }
    assert described(tmp_path / "outside") == {"secret": "secret"}


def test_export(command: actions.Actions, tmp_path: Path) -> None:
    fill(tmp_path / "media", ["d/a", "trap/a", "last"], {"absolute": tmp_path / "media/d", "outer": "../outside"})
    copy = fill(tmp_path / "copy", [], {"trap": "../outside", "last": "../outside/secret"})
    for _ in range(2):
        with pytest.raises(CommandError, match=r"^2 of 5 "):
            command.export_files(copy)
    assert described(copy).items() >= {"d/a": "d/a", "absolute": "-> d", "outer": "-> ../outside"}.items()
    assert described(tmp_path / "outside") == {"secret": "secret"}


def test_no_file_is_unused_because_of_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "_MIN_AGE", timedelta(days=-1))
    fill(tmp_path / "outside", ["other"], {})
    links = {"alias": "d", "latest": "d/linked", "outer": "../outside", "loop": "loop"}
    media = fill(tmp_path / "media", ["d/direct", "d/through", "d/linked", "d/unused"], links)
    unused = actions._unused_on_disk(FileSystemStorage(media), {"d/direct", "alias/through"}, [])
    assert [name for name, _ in unused] == ["d/unused"]
