"""A deploy deletes only what it has installed."""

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
@pytest.mark.parametrize("format", [3, 13])
def test_written_files_are_reported_and_rescued(disk: Disk, format: int) -> None:
    site = disk.install_old("a", {"count": "0"}, build="touch built.mo ../static/built.css", format=format)
    disk.switch("a")
    before = (site / "count").stat()
    written = {"site/count": "1", f"site/{ODD}": "odd", "static/CACHE/a.css": "css"}
    write(site.parent, written | {"site/__pycache__/a.cpython-313.pyc": ""})
    for name in written:
        os.utime(site.parent / name, ns=(before.st_atime_ns, before.st_mtime_ns))
    (site / "link").symlink_to(disk.root / "venvs")
    os.mkfifo(site / "pipe")
    disk.install("b")
    assert disk.written("b") == ["count", ODD, "link"]
    assert disk.switch("b", "a") == ""
    assert (site / ODD).exists()

    assert f"{disk.state}/rescued has files that the site does not see" in disk.switch("b")
    assert read(disk.state / "rescued/a") == written
    assert (disk.state / "rescued/a/site/link").readlink() == disk.root / "venvs"
    assert os.listdir(disk.root / "releases") == ["b"]


@pytest.mark.slow
def test_a_read_only_release_has_only_static_files_to_rescue(disk: Disk) -> None:
    site = disk.install("a", build="install -m 666 manage.py open; mkdir -m 700 closed; touch ../static/built.css")
    assert [(site / name).stat().st_mode & 0o777 for name in ("open", "closed")] == [0o644, 0o750]
    disk.pass_time()
    (site / "manage.py").chmod(0o644)  # a new ctime, as on a copied disk
    write(site.parent, {"static/charts/a.svg": "chart"})
    disk.install("b")
    disk.switch("b")
    assert read(disk.state / "rescued") == {"a/static/charts/a.svg": "chart"}


@pytest.mark.exhaustive
def test_installing_again(disk: Disk) -> None:
    for text in "12":
        write(disk.install_old("a"), {"note": text})
    with pytest.raises(DeployError):
        disk.install("a", build="touch built; false")
    disk.install("a")
    assert read(disk.state / "rescued") == {"a/site/note": "1", "a.2/site/note": "2"}


@pytest.mark.exhaustive
def test_old_release_that_was_removed_in_part(disk: Disk) -> None:
    site = disk.install_old("a")
    write(site, {"note": "1"})
    for name in ("files.json", "installed", "archive.tar.gz", "release.json"):
        (site.parent / name).unlink()
    disk.install("b")
    disk.switch("b")
    assert read(disk.state / "rescued/a/site") == {"note": "1", "manage.py": ""}


@pytest.mark.exhaustive
@pytest.mark.parametrize("disk", ["/dev/shm"], indirect=True)
def test_release_stays_without_space(disk: Disk) -> None:
    write(disk.install_old("a"), {"large": "x" * 200_000})
    disk.install("b")
    disk.limit = "ulimit -f 100"
    assert "Release a was not removed" in disk.switch("b")
    with pytest.raises(DeployError, match="Check the disk"):
        disk.install("a")
    assert read(disk.state) == {}
    disk.limit = ""
    disk.switch("b")
    assert read(disk.state) == {"rescued/a/site/large": "x" * 200_000}


@pytest.mark.exhaustive
@on_both_layouts
def test_directory_that_an_upgrade_lists(disk: Disk) -> None:
    write(disk.install_old("a"), {"data/a": "a", "data/db": "a", "data/db-wal": "a"})
    write(disk.install_old("b"), {"data/b": "b", "data/seed": "b"})
    running = disk.install_old("c", {"data/log": "1"})
    disk.switch("c", "b")
    write(running, {"data/db": "c", "data/seed": "c", "data/deleted": "c", "data/own": "c"})
    (running / "data/empty").mkdir()

    with (running / "data/log").open("a") as log:
        new = disk.install("d", {"data/own": "d", "data/d": "d"}, "test -e data/a", directories=["data"])
        log.write("2")
    write(running, {"data/late": "c"})
    (running / "data/deleted").unlink()
    assert disk.written("d") == []
    for _ in range(2):
        disk.change_files("site_files", "take_over", "d")
    expected = {"a": "a", "b": "b", "db": "c", "seed": "c", "own": "c", "d": "d", "late": "c", "log": "12"}
    assert read(new / "data") == read(running / "data") == expected
    assert (new / "data/empty").is_dir()
    assert f"{disk.state}/conflicts has files" in disk.switch("d")
    assert sorted(read(disk.state / "conflicts").values()) == ["a", "a", "b"]
    assert read(disk.state / "rescued") == {}


@pytest.mark.exhaustive
def test_directory_that_is_listed_later(disk: Disk) -> None:
    write(disk.install_old("a"), {"data/1": "1", ".litefs-aside-0/data/2": "2"})
    write(disk.state, {"rescued/z/site/data/3": "3"})
    disk.install("b")
    disk.switch("b", "a")
    site = disk.install("c", directories=["data"])
    assert read(site / "data") == {"1": "1", "2": "2", "3": "3"}
    (site / "data/1").unlink()
    assert sorted(read(disk.install("d", directories=["data"]) / "data")) == ["2", "3"]
    assert disk.switch("d") == ""


@pytest.mark.exhaustive
def test_directory_is_widened_and_narrowed(disk: Disk) -> None:
    write(disk.install_old("a", directories=["data/x"]), {"data/x/1": "1", "data/y/2": "2"})
    disk.switch("a")
    site = disk.install("b", directories=["data"])
    disk.change_files("site_files", "take_over", "b")
    assert read(site / "data") == {"x/1": "1", "y/2": "2"}
    assert disk.switch("b", "a") == ""
    assert read(disk.install("c", directories=["data/y"]) / "data/y") == {"2": "2"}
    assert "such as 'data/x/1'. Its directory is no longer listed." in disk.switch("c")


@pytest.mark.slow
def test_interrupted_moves_are_completed(disk: Disk) -> None:
    write(disk.install_old("a"), {"x/1": "1", ".litefs-aside-0/y/2": "2"})
    disk.switch("a")
    kept = disk.state / "directories"
    write(kept, {"y/.litefs-partial-copy": "half"})
    (kept / "x").symlink_to(kept / "x")
    site = disk.install("b", directories=["x", "y"])
    disk.change_files("site_files", "take_over", "b")
    assert [(site / name).read_text() for name in ("x/1", "y/2")] == ["1", "2"]
    assert disk.switch("b") == ""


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
