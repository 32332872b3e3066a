"""What the other nodes see of a file, and what a close() means."""

import ctypes
import errno
import mmap
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.directories.database import NAME
from litefs_django.directories.store import PART_SIZE
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.node_file import NOT_WAITING
from litefs_django.ipc.shared_mounts import MAX_FILE_SIZE
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.node import Node
from tests.support.pages import POSITION_SIGNER
from tests.support.visitor import Visitor
from tests.unit.directories.conftest import write_version_1


def seen(nodes: Cluster, name: str) -> list[bytes | None]:
    nodes.wait_equal(NAME)
    paths = [node.media / name for node in nodes.nodes]
    return [path.read_bytes() if path.exists() else None for path in paths]


@contextmanager
def raises_errno(number: int) -> Iterator[None]:
    with pytest.raises(OSError, match=os.strerror(number)):
        yield


@pytest.mark.slow
def test_views_that_were_written_for_a_disk(nodes: Cluster) -> None:
    visitor = Visitor()
    first, second = nodes.replicas
    assert visitor.post(first, "/disk/upload/?name=people/a.txt", b"large").text == "people/a.txt"
    assert visitor.post(second, "/disk/change/people/a.txt", b"small").status == 200
    assert [visitor.get(node, "/disk/show/people/a.txt").body for node in nodes.nodes] == [b"small"] * 3
    assert visitor.get(first, "/disk/note/b.txt?text=1").text == first.name, "a file makes no view run twice"


@contextmanager
def lagging(node: Node) -> Iterator[None]:
    """A read transaction keeps LiteFS from applying the changes of the shared directories."""
    code = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('BEGIN'); "
    code += "c.execute('SELECT * FROM sqlite_master').fetchall(); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code, node.database(NAME)], **pipes) as reader:
        reader.stdout.readline()
        try:
            yield
        finally:
            reader.kill()


@pytest.mark.slow
def test_a_visitor_sees_their_own_change_on_a_node_that_lags(nodes: Cluster) -> None:
    visitor = Visitor()
    (behind,) = nodes.others(nodes.primary, nodes.standby)
    visitor.get(nodes.standby, "/disk/note/a.txt?text=old")
    nodes.wait_equal(NAME)
    with lagging(behind):
        visitor.get(nodes.standby, "/disk/note/a.txt?text=new")
        assert visitor.get(behind, "/disk/show/a.txt").body == b"new"
        behind.wait_for(lambda: behind.node_file.waiting_since() > NOT_WAITING, "the replica has received the change")
        assert Visitor().get(behind, "/disk/show/a.txt").body == b"new"


@pytest.mark.slow
def test_a_replica_catches_up_before_it_denies_a_name(nodes: Cluster) -> None:
    (behind,) = nodes.others(nodes.primary, nodes.standby)
    with lagging(behind):
        (nodes.primary.media / "a.txt").write_text("new")
        assert (behind.media / "a.txt").read_text() == "new"


@pytest.mark.slow
def test_a_replica_shows_its_changes_while_a_read_blocks_replication(nodes: Cluster) -> None:
    """That read may be the transaction of the view that makes the changes."""
    (behind,) = nodes.others(nodes.primary, nodes.standby)
    media = behind.media
    content = os.urandom(300_000)
    for directory in ("current", "next"):
        (media / directory).mkdir()
        (media / directory / "a").write_text(directory)
    (media / "deleted").write_text("old")
    nodes.wait_equal(NAME)
    visitor = Visitor()
    with lagging(behind):
        position = behind.position(NAME)
        assert visitor.get(behind, "/disk/note/new?text=first").text == behind.name
        cookie = POSITION_SIGNER.unsign_object(visitor.cookies["litefs_position"])
        assert position is not None
        assert cookie[DIRECTORIES_DATABASE.alias] > position.txid, "the cookie has the change"
        (media / "deleted").unlink()
        exists = "from django.core.files.storage import default_storage; print(default_storage.exists('deleted'))"
        assert behind.succeed("shell", "-v0", "-c", exists) == "False\n", "the storage reads without the mount"
        (media / "new").write_bytes(content)
        assert (media / "new").read_bytes() == content
        (media / "current").rename(media / "last")
        (media / "next").rename(media / "current")
        assert (media / "current/a").read_text() == "next"
        for node in (behind, nodes.primary, behind):
            with (node.media / "log").open("a") as file:
                file.write(f"{node.name} ")
        assert sorted(os.listdir(media)) == ["current", "last", "log", "new"]
        assert visitor.get(behind, "/disk/note/other?text=1").text == nodes.primary.name
        assert behind.position(NAME) == position
    assert seen(nodes, "log") == [f"{behind.name} {nodes.primary.name} {behind.name} ".encode()] * 3
    assert shared_mounts.backlog_txid(behind.settings.run_path) == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [5000, 2 * PART_SIZE + 1])
def test_other_nodes_see_the_old_content_or_the_new_one(nodes: Cluster, size: int) -> None:
    versions = [bytes([number]) * (size + 1000 * (number % 3)) for number in range(8)]
    writer, reader = nodes.replicas
    (writer.media / "a").write_bytes(versions[0])
    has_ended = threading.Event()

    def read(node: Node) -> set[int]:
        found = set()
        while not has_ended.is_set():
            found.add(versions.index((node.media / "a").read_bytes()))
        return found

    with ThreadPoolExecutor() as threads:
        readings = [threads.submit(read, node) for node in (reader, reader, nodes.primary)]
        try:
            for version in versions[1:]:
                (writer.media / "a").write_bytes(version)
        finally:
            has_ended.set()
        assert all(len(reading.result()) > 1 for reading in readings)
    assert seen(nodes, "a") == [versions[-1]] * 3


@pytest.mark.slow
def test_only_the_close_of_a_writer_saves(nodes: Cluster) -> None:
    path = nodes.replica.media / "a"
    path.write_text("old")
    with path.open("wb", buffering=0) as file:
        os.close(os.dup(file.fileno()))  # as a shell does for a redirection
        assert seen(nodes, "a").count(b"old") == 2
        file.write(b"ne")
        os.close(os.dup(file.fileno()))  # as NumPy does after it has written
        subprocess.run(["true"], pass_fds=[file.fileno()], check=True)
        assert seen(nodes, "a").count(b"old") == 2
        subprocess.run(["printf", "w"], stdout=file, check=True)
        assert seen(nodes, "a") == [b"new"] * 3
        file.write(b"er")
        os.fsync(file.fileno())
        assert seen(nodes, "a") == [b"newer"] * 3


@pytest.mark.slow
def test_other_handles_neither_hide_nor_publish_a_change(nodes: Cluster) -> None:
    path = nodes.replica.media / "a"
    for mode in ("rb", "r+b"):
        path.write_text("old")
        with path.open(mode):
            path.open("wb").close()
            assert seen(nodes, "a") == [b""] * 3
    with path.open("wb", buffering=0) as file:
        file.write(b"half")
        subprocess.run(["sh", "-c", ': >> "$0"', path], check=True)
        assert seen(nodes, "a").count(b"") == 2


@pytest.mark.slow
def test_lookups_lose_no_write(nodes: Cluster) -> None:
    path = nodes.primary.media / "a"
    path.touch()
    has_ended = threading.Event()

    def look() -> None:
        while not has_ended.is_set():
            path.stat()

    with ThreadPoolExecutor() as threads:
        lookups = [threads.submit(look) for _ in range(2)]
        try:
            for _ in range(60):
                with path.open("ab") as file:
                    file.write(b"x")
        finally:
            has_ended.set()
    assert [each.exception() for each in lookups] == [None, None]
    assert seen(nodes, "a") == [b"x" * 60] * 3


@pytest.mark.slow
def test_an_unsaved_file_is_renamed(nodes: Cluster) -> None:
    first, second = (node.media for node in nodes.replicas)
    (first / "final").write_text("old")
    (first / "temporary").touch()
    with (first / "temporary").open("wb", buffering=0) as file:
        file.write(b"new")
        (first / "temporary").replace(first / "final")
        assert seen(nodes, "final").count(b"old") == 2
    with (first / "both").open("xb") as file:
        file.write(b"first")
        (second / "both").write_text("second")
        nodes.wait_equal(NAME)
        (first / "both").rename(first / "own")
    expected = {"final": b"new", "temporary": None, "both": b"second", "own": b"first"}
    assert {name: seen(nodes, name) for name in expected} == {name: [it] * 3 for name, it in expected.items()}


@pytest.mark.slow
def test_a_memory_map_of_a_file_that_is_open_for_appending(nodes: Cluster) -> None:
    path = nodes.replica.media / "a"
    path.write_text("old")
    with path.open("a+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"new"
    assert seen(nodes, "a") == [b"new"] * 3


@pytest.mark.slow
def test_an_open_directory_is_renamed(nodes: Cluster) -> None:
    path = nodes.primary.media / "a"
    (path / "b").mkdir(parents=True)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        path.rename(path.with_name("c"))
        assert os.listdir(descriptor) == ["b"]
    finally:
        os.close(descriptor)


@pytest.mark.slow
def test_a_writer_that_is_killed_leaves_the_old_content(nodes: Cluster) -> None:
    path = nodes.replica.media / "a"
    path.write_text("old")
    code = "import os, sys; f = open(sys.argv[1], 'wb', 0); f.write(b'ne'); os.kill(os.getpid(), 9)"
    subprocess.run([sys.executable, "-c", code, path], check=False)
    assert seen(nodes, "a") == [b"old"] * 3


@pytest.mark.slow
def test_nodes_append_to_one_file(nodes: Cluster) -> None:
    def append(node: Node) -> None:
        for number in range(5):
            with (node.media / "log").open("a") as file:
                file.write(f"{node.name} {number}\n")

    with ThreadPoolExecutor() as threads:
        list(threads.map(append, nodes.nodes))
    expected = [f"{node.name} {number}".encode() for node in nodes.nodes for number in range(5)]
    assert [sorted((content or b"").splitlines()) for content in seen(nodes, "log")] == [expected] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "number"), [("xb", errno.EEXIST), ("r+b", errno.ESTALE)])
def test_the_second_of_two_conflicting_writers_gets_an_error(nodes: Cluster, mode: str, number: int) -> None:
    if mode == "r+b":
        (nodes.primary.media / "a").write_text("-")
    first, second = ((node.media / "a").open(mode, buffering=0) for node in nodes.replicas)
    first.write(b"1")
    second.write(b"2")
    first.close()
    with raises_errno(number):
        second.close()
    assert seen(nodes, "a") == [b"1"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("where", ["this node", "another node"])
@pytest.mark.parametrize("change", ["replace", "delete"])
def test_an_open_file_keeps_its_content(nodes: Cluster, tmp_path: Path, where: str, change: str) -> None:
    old, new = os.urandom(300_000), os.urandom(400_000)
    path = nodes.replica.media / "a"
    changed = path if where == "this node" else nodes.primary.media / "a"
    path.write_bytes(old)
    with path.open("rb", buffering=0) as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as memory:
        if change == "replace":
            changed.with_name("b").write_bytes(new)
            changed.with_name("b").replace(changed)
        else:
            changed.unlink()
        # These reads fill Linux's cache for the path.
        assert seen(nodes, "a") == [new if change == "replace" else None] * 3
        with (tmp_path / "sent").open("wb") as sent:
            assert os.sendfile(sent.fileno(), file.fileno(), 0, len(new)) == len(old)
        status = os.fstat(file.fileno())
        assert (status.st_size, status.st_nlink) == (len(old), 0)
        assert (tmp_path / "sent").read_bytes() == memory[:] == file.read() == old


@pytest.mark.exhaustive
def test_a_file_past_the_limit(nodes: Cluster) -> None:
    file = (nodes.replica.media / "a").open("wb", buffering=0)
    file.write(b"begin")
    with raises_errno(errno.EFBIG):
        os.pwrite(file.fileno(), b"x", MAX_FILE_SIZE)
    with raises_errno(errno.EFBIG):
        file.close()
    assert seen(nodes, "a") == [None] * 3


@pytest.mark.slow
@pytest.mark.parametrize("journal", ["DELETE", "WAL", "OFF"])
def test_a_database_is_refused(nodes: Cluster, journal: str) -> None:
    with closing(sqlite3.connect(nodes.replica.media / "a.sqlite3")) as database, pytest.raises(sqlite3.Error):
        database.executescript(f"PRAGMA journal_mode = {journal}; CREATE TABLE t (a)")
    nodes.replica.wait_for_line("a.sqlite3' was not saved: SQLite cannot write to it")
    assert list(nodes.replica.media.iterdir()) == []


@pytest.mark.slow
def test_a_database_can_be_uploaded(nodes: Cluster, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "a.sqlite3")) as database:
        database.execute("CREATE TABLE t (a)")
    (nodes.replica.media / "a").write_bytes(content := (tmp_path / "a.sqlite3").read_bytes())
    assert seen(nodes, "a") == [content] * 3


@pytest.mark.slow
def test_what_a_shared_directory_lacks(nodes: Cluster) -> None:
    first, second = paths = [nodes.replica.media / name for name in "ab"]
    for path in paths:
        path.write_text(path.name)
    with raises_errno(errno.EPERM):
        os.link(first, first.with_name("c"))
    with raises_errno(errno.EILSEQ):
        first.with_name(os.fsdecode(b"\xff")).write_text("")
    exchange = 2
    assert ctypes.CDLL(None).renameat2(0, bytes(first), 0, bytes(second), exchange) == -1
    assert [path.read_text() for path in paths] == ["a", "b"]
    with raises_errno(errno.EOPNOTSUPP):
        os.open(first.parent, os.O_TMPFILE | os.O_WRONLY)
    with tempfile.TemporaryFile(dir=first.parent) as file:
        assert ctypes.CDLL(None).fallocate64(file.fileno(), 0, ctypes.c_int64(0), ctypes.c_int64(9)) == -1
        os.posix_fallocate(file.fileno(), 0, 9)
        assert file.read() == bytes(9)
    assert len({entry.inode() for entry in os.scandir(first.parent)}) == 1


@pytest.mark.slow
def test_links_work_on_each_node_and_publish_nothing_outside(nodes: Cluster, tmp_path: Path) -> None:
    media = nodes.replica.media
    (tmp_path / "secret").write_text("secret")
    (media / "d").mkdir()
    (media / "d/a").write_text("upload")
    links = {"inner": media / "d/a", "outer": tmp_path / "secret", "d/up": "..", "d/sibling": "../d/a"}
    for name, target in links.items():
        (media / name).symlink_to(str(target))
    assert seen(nodes, "outer") == [b"secret"] * 3
    for node in nodes.nodes:
        assert (node.media / "inner").readlink() == node.media / "d/a"
        assert [node.fetch("GET", f"/disk/show/{name}").body for name in ("inner", "d/up/d/sibling")] == [b"upload"] * 2
    (nodes.primary.media / "d/up").rename(nodes.primary.media / "up")
    (media.parent / "beside").write_text("secret")
    nodes.wait_equal(NAME)
    assert [nodes.replica.fetch("GET", f"/disk/show/{name}").status for name in ("outer", "up/beside")] == [400] * 2


@pytest.mark.exhaustive
def test_an_export_of_version_1_is_imported(start_cluster: MakeCluster, tmp_path: Path) -> None:
    # In a shared cluster, the deletion of an earlier test's content would migrate the tables at any moment.
    nodes = start_cluster(server="gunicorn", shares_media=True, LEASE_TTL=LONG_LEASE)
    nodes.wait_equal(NAME)
    nodes.primary.succeed("litefs_import", "--noinput", NAME, str(write_version_1(tmp_path / "export", "media")))
    assert seen(nodes, "ü/d/a") == [b"old"] * 3
    assert nodes.primary.query("PRAGMA user_version", NAME) == [[1]]
    directory = os.open(nodes.replica.media / "ü/d", os.O_DIRECTORY)
    try:
        with lagging(nodes.replica):  # it keeps version 1
            (nodes.primary.media / "ü").rename(nodes.primary.media / "moved")
            os.mkdir("new", dir_fd=directory)
            os.rename("a", "new/a", src_dir_fd=directory, dst_dir_fd=directory)
            assert (nodes.replica.media / "moved/d/new/a").read_text() == "old"
    finally:
        os.close(directory)
    assert seen(nodes, "moved/d/new/a") == [b"old"] * 3


def memory(pid: int, field: str) -> int:
    """Return a figure of /proc/PID/status, in bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024


@pytest.mark.exhaustive
def test_memory_does_not_grow_with_a_file(nodes: Cluster) -> None:
    def share(megabytes: int) -> None:
        content = os.urandom(megabytes << 20)
        (nodes.replica.media / str(megabytes)).write_bytes(content)
        assert seen(nodes, str(megabytes)) == [content] * 3

    pids = [process.pid for node in nodes.nodes for process in node.processes("directories")]
    assert len(pids) == 3
    share(3)  # the first file loads modules, and opens connections
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    before = {pid: memory(pid, "VmHWM") for pid in pids}
    share(24)
    for pid in pids:
        assert memory(pid, "VmHWM") - before[pid] < 12e6
        # The rest of the resident memory is the code of Python and its libraries, which all processes share.
        assert memory(pid, "RssAnon") < 60e6
