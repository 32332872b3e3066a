"""A deploy deletes only what it has installed."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine.site_files import directories, moving
from tests.unit.deploy.disk import Disk, read, write

ODD = "data/-a b\n'$(x)*\udcff"
on_both_layouts = pytest.mark.parametrize("disk", [None, "/dev/shm"], ids=["one disk", "two disks"], indirect=True)


@pytest.fixture
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    with tempfile.TemporaryDirectory(dir=getattr(request, "param", None) or tmp_path) as state:
        yield Disk(tmp_path / "web1", Path(state))


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_written_files_are_reported_and_rescued(disk: Disk, is_old: bool) -> None:
    site = disk.install("a", {"count": "0"}, build="touch built.mo ../static/built.css")
    if is_old:
        disk.make_old("a")
    before = (site / "count").stat()
    written = {"site/count": "1", f"site/{ODD}": "odd", "static/CACHE/a.css": "css"}
    write(site.parent, written | {"site/__pycache__/a.cpython-313.pyc": ""})
    for name in written:
        os.utime(site.parent / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    (site / "link").symlink_to(disk.root / "venvs")
    os.mkfifo(site / "pipe")
    disk.change_files("add_file_lists")
    disk.install("b")

    (group,) = disk.switch("b", "a").groups
    assert (group["count"], group["where"], group["directories"]) == (4, str(site.parent), ["data"])
    assert (site / ODD).exists()

    (group,) = disk.switch("b").groups
    assert read(Path(group["where"])) == written
    assert (disk.state / "rescued/a/site/link").readlink() == disk.root / "venvs"
    assert os.listdir(disk.root / "releases") == ["b"]


@pytest.mark.exhaustive
def test_installing_again(disk: Disk) -> None:
    for text in "12":
        write(disk.install("a"), {"note": text})
    with pytest.raises(DeployError):
        disk.install("a", build="touch built; false")
    disk.install("a")
    assert read(disk.state / "rescued") == {"a/site/note": "1", "a.2/site/note": "2"}


@pytest.mark.exhaustive
def test_old_release_that_was_removed_in_part(disk: Disk) -> None:
    site = disk.install("a")
    write(site, {"note": "1"})
    for name in ("files.json", "installed", "archive.tar.gz", "release.json"):
        (site.parent / name).unlink()
    disk.install("b")
    assert disk.switch("b").problems == []
    assert read(disk.state / "rescued/a/site") == {"note": "1", "manage.py": ""}


@pytest.mark.exhaustive
@pytest.mark.parametrize("disk", ["/dev/shm"], indirect=True)
def test_release_stays_without_space(disk: Disk) -> None:
    write(disk.install("a"), {"large": "x" * 200_000})
    disk.install("b")
    disk.limit = "ulimit -f 100"
    assert "Release a was not removed" in disk.switch("b").problems[0]
    with pytest.raises(DeployError, match="Check the disk"):
        disk.install("a")
    assert read(disk.state) == {}
    disk.limit = ""
    disk.switch("b")
    assert read(disk.state) == {"rescued/a/site/large": "x" * 200_000}


@pytest.mark.exhaustive
@on_both_layouts
def test_newly_named_directory(disk: Disk) -> None:
    write(disk.install("a"), {"data/a": "a", "data/db": "a", "data/db-wal": "a", "data/empty": "a"})
    write(disk.install("b"), {"data/b": "b", "data/db": "b"})
    running = disk.install("c")
    disk.switch("c", "b")
    write(running, {"data/db": "c"})
    (running / "data/empty").mkdir()

    new = disk.install("d", {"data/db": "d", "data/d": "d"}, "test -L data; test -e data/a", directories=["data"])
    write(running, {"data/late": "c"})
    (group,) = disk.switch("d", "c").groups
    expected = {"a": "a", "b": "b", "db": "c", "d": "d", "late": "c"}
    assert read(new / "data") == expected
    assert sorted(os.listdir(new)) == ["data", "manage.py"]
    conflicts = {"a/site/data/db": "a", "a/site/data/db-wal": "a", "a/site/data/empty": "a", "b/site/data/db": "b"}
    assert read(Path(group["where"])) == conflicts
    assert disk.switch("c").groups == [group]
    assert read(running / "data") == expected


@pytest.mark.exhaustive
@on_both_layouts
def test_file_that_is_open_while_its_directory_moves(disk: Disk) -> None:
    site = disk.install("a", {"data/log": "1"})
    disk.switch("a")
    with (site / "data/log").open("a") as log:
        disk.install("b", directories=["data"])
        log.write("2")
    disk.switch("b")
    assert "12" in read(disk.state).values()


@pytest.mark.exhaustive
def test_directory_is_widened_and_narrowed(disk: Disk) -> None:
    write(disk.install("a", directories=["data/x"]), {"data/x/1": "1", "data/y/2": "2"})
    disk.switch("a")
    assert read(disk.install("b", directories=["data"]) / "data") == {"x/1": "1", "y/2": "2"}
    assert disk.switch("b", "a").groups == []
    assert read(disk.install("c", directories=["data/y"]) / "data/y") == {"2": "2"}
    (group,) = disk.switch("c").groups
    assert (group["kind"], read(Path(group["where"]))) == ("kept", {"1": "1"})


@pytest.mark.slow
def test_interrupted_moves_are_completed(disk: Disk) -> None:
    write(disk.install("a"), {"x/1": "1", ".litefs-aside-0/y/2": "2"})
    disk.switch("a")
    kept = disk.state / "directories"
    write(kept, {"y/.litefs-partial-copy": "half"})
    (kept / "x").symlink_to(kept / "x")
    site = disk.install("b", directories=["x", "y"])
    assert [(site / name).read_text() for name in ("x/1", "y/2")] == ["1", "2"]
    assert disk.switch("b").groups == []


def test_the_first_data_goes_through_no_link_in_a_shared_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = tmp_path / "disk/shared"
    for path in (shared, tmp_path / "kept", tmp_path / "outside", tmp_path / "source/data/shared/trap/d"):
        path.mkdir(parents=True)
    (tmp_path / "kept/data").symlink_to("../disk")  # the owner has moved it
    (shared / "trap").symlink_to(tmp_path / "outside")
    (tmp_path / "outside/a").write_text("outside")
    (tmp_path / "source/data/shared/trap/a").write_text("copied")
    (tmp_path / "source/data/shared/link").symlink_to("b")
    monkeypatch.setattr(moving, "_is_shared", lambda directory: directory.is_relative_to(shared))
    monkeypatch.setattr("os.link", Mock(side_effect=PermissionError))
    directories.receive(Mock(kept=tmp_path / "kept", conflicts=shared / "conflicts"), tmp_path / "source")
    assert [(path.name, path.read_text()) for path in (tmp_path / "outside").iterdir()] == [("a", "outside")]
    assert (shared / "link").readlink() == Path("b")
