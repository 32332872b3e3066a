"""Orders of requests that a real mount shows only by chance, so these tests call the methods in place of Linux."""

import errno
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from litefs_django.directories import handles, inodes
from litefs_django.directories.file import File
from litefs_django.directories.file_system import FileSystem
from litefs_django.directories.fuse import ROOT, SET_MODE, SET_TIME, Request
from litefs_django.directories.store import Store
from tests.unit.directories.conftest import content_of

REPLACE = os.O_WRONLY | os.O_TRUNC
APPEND = os.O_WRONLY | os.O_APPEND
NOREPLACE = 1


def about(inode: int) -> Request:
    return Request(inode, os.getuid(), os.getpid())


def number(reply: bytes) -> int:
    return int(struct.unpack_from("=Q", reply)[0])


class Mount:
    """The file system of one node."""

    def __init__(self, store: Store) -> None:
        self.files = FileSystem(store, Path("/media"), device=0)

    def look_up(self, name: str, parent: int = ROOT) -> int:
        return number(self.files.look_up(about(parent), name))

    def make_directory(self, name: str, parent: int = ROOT) -> int:
        return number(self.files.make_directory(about(parent), 0o755, name))

    def rename(self, old: str, new: str, flags: int = 0) -> None:
        self.files.rename_with_flags(about(ROOT), ROOT, flags, old, new)

    def open(self, name: str, flags: int = os.O_RDONLY) -> int:
        return number(self.files.open(about(self.look_up(name)), flags))

    def create(self, name: str, flags: int = REPLACE, parent: int = ROOT) -> int:
        return number(self.files.create(about(parent), flags, 0o644, name)[-16:])

    def read(self, handle: int) -> bytes:
        return self.files.read(about(0), handle, 0, 100)

    def write(self, handle: int, content: bytes, flags: int = 0) -> None:
        self.files.write(about(0), handle, 0, flags, memoryview(content))

    def close(self, handle: int) -> None:
        try:
            self.files.flush(about(0), handle)
        finally:
            self.files.release(about(0), handle)

    def put(self, name: str, content: bytes, flags: int = REPLACE, parent: int = ROOT) -> None:
        handle = self.create(name, flags, parent)
        self.write(handle, content, flags)
        self.close(handle)


@pytest.fixture
def here(store: Store) -> Mount:
    mount = Mount(store)
    mount.put("a", b"old")
    return mount


@pytest.fixture
def other(store: Store) -> Mount:
    return Mount(store)


@contextmanager
def raises_errno(expected: int) -> Iterator[None]:
    with pytest.raises(OSError, match=os.strerror(expected)):
        yield


def test_a_late_release_does_not_save_what_the_next_open_has_truncated(
    store: Store, here: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = here.open("a", os.O_WRONLY)
    truncate = File.truncate

    def truncate_and_release(file: File, size: int) -> None:
        truncate(file, size)
        here.files.release(about(0), first)  # close() does not wait for this

    monkeypatch.setattr(File, "truncate", truncate_and_release)
    second = here.open("a", REPLACE)
    assert content_of(store, "/a") == b"old"
    here.close(second)


def test_only_the_content_of_another_node_gets_a_new_inode(here: Mount, other: Mount) -> None:
    inode = here.look_up("a")
    here.put("a", b"own")
    here.files.rename(about(ROOT), ROOT, "a", "b")
    assert here.look_up("b") == inode
    other.put("b", b"new")
    assert here.look_up("b") != inode
    assert here.read(number(here.files.open(about(inode), os.O_RDONLY))) == b"own", "a lookup came before the change"


def test_an_open_file_outlives_its_content(store: Store, here: Mount, other: Mount) -> None:
    handle = here.open("a")
    old = store.find("/a")
    assert old is not None
    other.put("a", b"new")
    here.files.names.keep_contents()
    store.change("abandon", old.content)
    store.sweep()
    with raises_errno(errno.ESTALE):
        store.read(old, 0, 3)
    assert here.read(handle) == b"old"
    here.close(handle)


def test_an_outdated_file_is_looked_up_again_only_once(store: Store, here: Mount, other: Mount) -> None:
    inode = here.look_up("a")
    other.put("a", b"1", APPEND)
    with raises_errno(errno.ESTALE):
        here.files.open(about(inode), APPEND)
    inode = here.look_up("a")
    other.put("a", b"2", APPEND)
    handle = number(here.files.open(about(inode), APPEND))
    here.write(handle, b"3", APPEND)
    here.close(handle)
    assert content_of(store, "/a") == b"old123"


def test_an_idle_handle_appends_behind_another_node(store: Store, here: Mount, other: Mount) -> None:
    handle = here.open("a", os.O_RDWR | os.O_APPEND)
    for own, foreign in ((b"x", b"1"), (b"y", b"2")):
        other.put("a", foreign, APPEND)
        here.look_up("a")
        here.write(handle, own, APPEND)
        here.files.sync(about(0), handle)
    assert here.read(handle) == b"oldxy"
    here.close(handle)
    assert content_of(store, "/a") == here.read(here.open("a")) == b"old1x2y"


def test_two_nodes_touch_a_new_file(store: Store, other: Mount) -> None:
    touching, exclusive, overwriting = mounts = [Mount(store) for _ in range(3)]
    handles = [mount.create("b", os.O_WRONLY | flags) for mount, flags in zip(mounts, (0, os.O_EXCL, 0), strict=True)]
    overwriting.write(handles[2], b"late")
    other.put("b", b"first")
    stored = store.find("/b")
    touching.close(handles[0])
    for mount, handle in zip((exclusive, overwriting), handles[1:], strict=True):
        with raises_errno(errno.EEXIST):
            mount.close(handle)
    assert store.find("/b") == stored
    assert touching.read(touching.open("b")) == b"first"


def test_a_writer_keeps_the_permissions_of_another_node(store: Store, here: Mount) -> None:
    handle = here.open("a", os.O_RDWR)
    store.change("set_attributes", "/a", 0o600, None)
    here.write(handle, b"new")
    here.close(handle)
    assert store.query(lambda tree: tree.children("")) == {"a": 0o100600}


def test_a_time_that_sqlite_cannot_store(store: Store, here: Mount) -> None:
    here.files.set_attributes(about(here.look_up("a")), SET_TIME, 0, 0, 2**40, 0, 0, 0, 0)
    assert getattr(store.find("/a"), "modified", 0) == 2**63 - 1


def test_a_replaced_file_does_not_change_the_new_one(store: Store, here: Mount, other: Mount) -> None:
    inode = here.look_up("a")
    other.put("a", b"new")
    stored = store.find("/a")
    here.files.set_attributes(about(inode), SET_TIME, 0, 0, 1, 0, 0, 0, 0)
    assert store.find("/a") == stored


def test_a_file_that_is_not_saved_is_logged(here: Mount, other: Mount, caplog: pytest.LogCaptureFixture) -> None:
    handle = here.open("a", os.O_RDWR)
    here.write(handle, b"own")
    other.put("a", b"new")
    with raises_errno(errno.ESTALE):
        here.close(handle)
    assert caplog.messages == ["'MEDIA_ROOT/a' was not saved: another node has changed or deleted it"]
    assert here.read(here.open("a")) == b"new"


def test_close_saves_beside_another_handle_with_two_descriptors(
    store: Store, here: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in `exec >>a 2>&1; echo x >>a`."""
    monkeypatch.setattr(handles, "_can_write", lambda *arguments: True)
    lasting = here.open("a", APPEND)
    here.put("a", b"x", APPEND)
    assert content_of(store, "/a") == b"oldx"
    here.close(lasting)


def test_a_lock_file_keeps_its_inode_when_another_node_opens_it(here: Mount, other: Mount) -> None:
    here.put("lock", b"")
    inode = here.look_up("lock")
    other.put("lock", b"")
    assert here.look_up("lock") == inode
    handle = here.open("lock", os.O_RDWR)
    here.write(handle, b"1")
    here.close(handle)


@pytest.mark.parametrize(("flags", "content"), [(os.O_RDONLY, b""), (os.O_RDWR, b"pid")])
def test_a_lock_file_keeps_its_inode_when_its_holder_is_killed(
    here: Mount, monkeypatch: pytest.MonkeyPatch, flags: int, content: bytes
) -> None:
    holder = here.create("lock")
    here.write(holder, content)
    inode, waiter = here.look_up("lock"), here.open("lock", flags)
    with monkeypatch.context() as patch:
        patch.setattr(handles, "_was_killed", lambda thread: True)
        here.close(holder)
    assert here.look_up("lock") == inode
    here.close(waiter)


def test_all_writers_are_killed(store: Store, here: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    reader, *writers = here.open("a"), here.open("a", REPLACE), here.open("a", REPLACE)
    here.write(writers[0], b"half")
    monkeypatch.setattr(handles, "_was_killed", lambda thread: True)
    here.files.flush(about(0), writers[0])
    with raises_errno(errno.ECANCELED):
        here.close(writers[1])
    for handle in (writers[0], reader):
        here.files.release(about(0), handle)
    assert content_of(store, "/a") == b"old"


def test_a_failed_write_does_not_stop_a_reader(here: Mount) -> None:
    reader, writer = here.open("a"), here.open("a", os.O_RDWR)
    with raises_errno(errno.EFBIG):
        here.files.write(about(0), writer, 2**31, 0, memoryview(b"x"))
    assert here.read(reader) == b"old"


def test_a_failed_retry_does_not_exempt_the_next_open(store: Store, here: Mount, other: Mount) -> None:
    for _ in range(2):
        inode = here.look_up("a")
        store.change("remove", "/a", False)
        with raises_errno(errno.ESTALE):
            here.files.open(about(inode), os.O_RDWR)
        with raises_errno(errno.ENOENT):
            here.look_up("a")
        other.put("a", b"new")


def test_removing_a_new_file_that_was_joined_with_another(store: Store, here: Mount, other: Mount) -> None:
    handle = here.create("b", APPEND)
    other.put("b", b"1", APPEND)
    here.write(handle, b"2", APPEND)
    here.files.sync(about(0), handle)
    here.write(handle, b"3", APPEND)
    here.files.remove_file(about(ROOT), "b")
    here.close(handle)
    assert store.find("/b") is None


def test_closed_files_are_dropped(here: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inodes, "_MAX_CLOSED", 2)
    kept = here.look_up("a")
    handle = here.open("a")
    here.put("b", b"b")
    dropped = here.look_up("b")
    for name in "cd":
        here.put(name, b"-")
    with raises_errno(errno.ESTALE):
        here.files.get_attributes(about(dropped))
    assert (here.look_up("a"), here.read(handle), here.read(here.open("b"))) == (kept, b"old", b"b")


def test_a_directory_lasts_until_linux_forgets_it(here: Mount) -> None:
    inode = number(here.files.make_directory(about(ROOT), 0o755, "d"))
    assert here.look_up("d") == inode
    here.files.forget(about(inode), 1)
    here.files.get_attributes(about(inode))
    here.files.forget_many(about(0), memoryview(struct.pack("=QQ", inode, 1)))
    with raises_errno(errno.ESTALE):
        here.files.get_attributes(about(inode))


@pytest.mark.parametrize("is_saved", [True, False])
def test_the_primary_decides_whether_a_name_is_free(store: Store, here: Mount, other: Mount, is_saved: bool) -> None:
    handle = here.create("draft")
    here.write(handle, b"own")
    if is_saved:
        here.files.sync(about(0), handle)
    other.put("taken", b"first")
    with raises_errno(errno.EEXIST):
        here.rename("draft", "taken", NOREPLACE)
    here.rename("draft", "free", NOREPLACE)
    here.write(handle, b"new")
    here.close(handle)
    assert [content_of(store, path) for path in ("/draft", "/taken", "/free")] == [None, b"first", b"new"]


def test_an_open_directory_follows_a_rename_of_another_node(store: Store, here: Mount, other: Mount) -> None:
    for name in ("live", "next"):
        inner = other.make_directory("inner", other.make_directory(name))
        other.put("page", name.encode(), parent=inner)
    live = here.look_up("live")
    inner = here.look_up("inner", live)
    unsaved = here.create("unsaved", parent=inner)
    other.rename("live", "old")
    other.rename("next", "live")
    here.files.remove_file(about(inner), "page")
    here.close(unsaved)
    here.make_directory("made", live)
    assert [path for path, _ in store.query(lambda tree: list(tree.descendants("")))] == [
        *("/a", "/live", "/old", "/live/inner", "/live/inner/page"),
        *("/old/inner", "/old/made", "/old/inner/unsaved"),
    ]
    assert here.look_up("live") != live
    assert here.look_up("inner", here.look_up("old")) != inner, "Linux could not move the inode to its other parent"


def test_a_removed_directory_is_not_the_next_one_of_its_name(
    store: Store, here: Mount, other: Mount, caplog: pytest.LogCaptureFixture
) -> None:
    removed = here.make_directory("d")
    unsaved = here.create("unsaved", parent=removed)
    other.files.remove_directory(about(ROOT), "d")
    other.put("kept", b"-", parent=other.make_directory("d"))
    with raises_errno(errno.ENOENT):
        here.files.remove_file(about(removed), "kept")
    with raises_errno(errno.ENOENT):
        here.close(unsaved)
    assert list(store.query(lambda tree: tree.children("/d"))) == ["kept"]
    assert caplog.messages == ["'MEDIA_ROOT/.../unsaved' was not saved: another node has removed its directory"]


def test_the_primary_decides_whether_a_file_is_still_the_same(
    store: Store, here: Mount, other: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.put("empty", b"")
    inode = here.look_up("a")
    handle = here.open("empty", os.O_RDWR)
    here.write(handle, b"own")
    outdated = {path: store.find(path) for path in ("/a", "/empty")}
    other.put("private", b"secret")
    other.rename("private", "a")
    other.put("empty", b"filled")
    with monkeypatch.context() as patch:
        patch.setattr(store, "find", outdated.get)  # as on a replica that lags
        with raises_errno(errno.ESTALE):
            here.files.set_attributes(about(inode), SET_MODE, 0, 0, 0, 0, 0o100777, 0, 0)
        here.rename("empty", "renamed")
    with raises_errno(errno.ESTALE):
        here.close(handle)
    assert store.query(lambda tree: tree.children("")) == {"a": 0o100644, "renamed": 0o100644}
    assert content_of(store, "/renamed") == b"filled"


def test_a_descriptor_on_another_mount_does_not_count(tmp_path: Path) -> None:
    with (tmp_path / "twin").open("w") as file:
        status = os.fstat(file.fileno())
        device = handles._device_of(
            int(handles._read_fields(f"/proc/self/fdinfo/{file.fileno()}")[b"mnt_id"]), os.getpid()
        )
        assert device is not None
        assert handles._can_write(os.getpid(), "twin", device, status.st_ino)
        assert not handles._can_write(os.getpid(), "twin", device + 1, status.st_ino)


def test_another_node_creates_a_link_during_an_open(here: Mount, other: Mount) -> None:
    appending = here.create("log", APPEND)
    here.write(appending, b"line", APPEND)
    for name in (b"log", b"link"):
        other.files.make_link(about(ROOT), memoryview(name + b"\0a\0"))
    for call in (lambda: here.create("link"), lambda: here.close(appending)):
        with raises_errno(errno.ESTALE):
            call()
    assert here.files.read_link(about(here.look_up("log"))) == b"a"
