"""Bodies on a disk with room for 20 MB. The clock and the disk's size are fakes, and the files are real."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django.forwarding.error_pages import DISK_FULL, TOO_SLOW, Abort, ErrorPage
from litefs_django.forwarding.wire import upload
from litefs_django.forwarding.wire.upload import Upload, remove_abandoned

MB = 1 << 20


class Disk:
    def __init__(self) -> None:
        self.seconds = 0.0
        self.uploads: list[Upload] = []

    def usage(self, directory: str) -> tuple[int, int, int]:
        files = [each.file for each in self.uploads if not each.file.closed and hasattr(each.file, "raw")]
        used = sum(os.fstat(file.fileno()).st_size for file in files)
        return 0, used, 20 * MB - used

    def receive(self, megabytes: int, seconds_for_each: float = 0.01) -> Upload:
        self.uploads.append(body := Upload(lambda size: None))
        for _ in range(megabytes):
            self.seconds += seconds_for_each
            body.write(b"x" * MB)
        return body


@pytest.fixture
def disk(settings: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Disk]:
    settings.FILE_UPLOAD_TEMP_DIR = tmp_path
    disk = Disk()
    clock = SimpleNamespace(monotonic=lambda: disk.seconds, monotonic_ns=lambda: int(disk.seconds * 1e9))
    monkeypatch.setattr(upload, "time", clock)
    monkeypatch.setattr(upload, "shutil", SimpleNamespace(disk_usage=disk.usage))
    yield disk
    for each in disk.uploads:
        each.close()
    assert not list(tmp_path.glob("litefs-body-*"))


@contextmanager
def refused(page: ErrorPage) -> Iterator[None]:
    with pytest.raises(Abort) as refusal:
        yield
    assert refusal.value.page is page


@pytest.mark.parametrize("go_on", [Upload.finish, lambda body: body.write(b"x"), lambda body: body.write(bytes(MB))])
def test_a_stalled_body_gives_up_its_space(disk: Disk, go_on: Callable[[Upload], object]) -> None:
    """A byte now and then is no progress. A real upload on a slow line stays, because the other body is enough."""
    stalled = disk.receive(8)
    slow = disk.receive(2, seconds_for_each=20)
    stalled.write(b"x")
    disk.seconds += 2
    assert disk.receive(8).finish().read() == b"x" * 8 * MB
    assert slow.finish().read() == b"x" * 2 * MB
    with refused(TOO_SLOW):
        go_on(stalled)


def test_a_body_may_be_slow_while_there_is_room(disk: Disk) -> None:
    slow = disk.receive(8, seconds_for_each=3600)
    disk.seconds += 3600
    disk.receive(6)
    assert slow.finish().read() == b"x" * 8 * MB


def test_an_announcement_drops_nothing(disk: Disk) -> None:
    slow = disk.receive(8)
    with refused(DISK_FULL):
        disk.receive(0).expect(10 * MB)
    disk.seconds += 2
    disk.receive(0).expect(10 * MB)
    with refused(DISK_FULL):
        disk.receive(0).expect(11 * MB)
    assert slow.finish().read() == b"x" * 8 * MB


def test_a_slower_body_drops_no_other(disk: Disk) -> None:
    slower = disk.receive(6)
    slow = disk.receive(7)
    disk.seconds += 30
    with refused(DISK_FULL):
        slower.write(bytes(MB))
    assert slow.finish().read() == b"x" * 7 * MB


def test_complete_and_quick_bodies_stay(disk: Disk) -> None:
    complete = disk.receive(6).finish()
    disk.seconds += 60
    quick = disk.receive(6)
    with refused(DISK_FULL):
        disk.receive(6)
    assert complete.read() == quick.finish().read() == b"x" * 6 * MB


def test_only_abandoned_bodies_are_removed(disk: Disk, tmp_path: Path) -> None:
    running = disk.receive(1)
    (tmp_path / "litefs-body-killed.1").write_bytes(b"x")
    (other := tmp_path / "other.1").write_bytes(b"x")
    remove_abandoned()
    assert running.finish().read() == b"x" * MB
    assert list(tmp_path.iterdir()) == [other]


def test_links_to_other_files_are_no_bodies(disk: Disk, tmp_path: Path) -> None:
    (other := tmp_path / "other").write_bytes(bytes(MB))
    links = [tmp_path / "litefs-body-hard.0", tmp_path / "litefs-body-soft.0"]
    links[0].hardlink_to(other)
    links[1].symlink_to(other)
    disk.seconds += 60
    with refused(DISK_FULL):
        disk.receive(11)
    assert other.stat().st_size == MB
    for link in links:
        link.unlink()
