"""Runs generated calls on a local directory and on a shared one, and compares each result."""

import ctypes
import mmap
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import IO, Any

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from hypothesis import HealthCheck, Phase, example, given, seed, settings
from hypothesis import strategies as st

from litefs_django.directories.database import CHUNK_SIZE, NAME
from tests.support.cluster import Cluster
from tests.support.variants import exhaustive


class Content(bytes):
    """Hypothesis reports a failure only if its arguments have a short representation."""

    def __repr__(self) -> str:
        return f"<{len(self)} bytes that begin with {self[:4]!r}>"


names = st.sampled_from(["a", "b", "b/a", "d", "d/a", "d/b", "d/e", "d/e/a", "d-x", "d0", "ü %_'.txt", "n" * 256])
# None has "..", or is the root, so that no rename can lead a call out of the test's directory, or a copy into itself.
targets = st.sampled_from(["a", "b", "d", "d/a", "e", "missing/a", "./d/", "{root}/d", "{root}/d/a", "{root}/b"])
sizes = st.sampled_from([0, 1, 5, 4096, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 8 * CHUNK_SIZE + 1])
contents = st.builds(lambda size, number: Content(Random(number).randbytes(size)), sizes, st.integers(0, 9))
modes = st.sampled_from(["rb", "r+b", "wb", "w+b", "ab", "a+b", "xb"])
slots = st.integers(0, 1)


class Place:
    """A directory, and the files that the calls have left open."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.maps: dict[int, mmap.mmap] = {}
        self.storage = FileSystemStorage(root)
        self.files: dict[int, IO[bytes]] = {}
        self.directories: dict[int, int] = {}

    def write(self, name: str, mode: str, content: bytes) -> int:
        with (self.root / name).open(mode) as file:
            return int(file.write(content))

    def read(self, name: str) -> bytes:
        return (self.root / name).read_bytes()

    def map(self, name: str) -> bytes:
        with (self.root / name).open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as memory:
            return memory[:]

    def describe(self, name: str) -> object:
        status = (self.root / name).stat()
        return status.st_mode, status.st_size if stat.S_ISREG(status.st_mode) else None

    def set_time(self, name: str) -> int:
        os.utime(self.root / name, ns=(5, 1_234_567_890_123_456_789))
        return (self.root / name).stat().st_mtime_ns

    def with_path(self, function: Callable[..., Any], name: str, *arguments: Any) -> object:
        result = function(self.root / name, *arguments)
        return sorted(result) if isinstance(result, list) else result

    def with_paths(self, function: Callable[..., Any], source: str, target: str) -> None:
        real_source, real_target = (os.path.realpath(self.root / name) for name in (source, target))
        is_endless = real_target.startswith(f"{real_source}/") and function is copy_tree
        if not is_endless:
            function(self.root / source, self.root / target)

    def link(self, name: str, target: str) -> None:
        (self.root / name).symlink_to(target.format(root=self.root))

    def describe_link(self, name: str) -> object:
        path = self.root / name
        target = os.readlink(path)
        return target.removeprefix(str(self.root)), path.lstat().st_mode, path.lstat().st_size - len(target)

    def open_directory(self, slot: int, name: str) -> None:
        descriptor = os.open(self.root / name, os.O_DIRECTORY)
        if slot in self.directories:
            os.close(self.directories[slot])
        self.directories[slot] = descriptor

    def in_directory(self, slot: int, action: str, name: str) -> object:
        """Use a name in an open directory, which may have been renamed or removed since."""
        if slot not in self.directories:
            return None
        here = self.directories[slot]
        other = self.directories.get(1 - slot, here)

        def opener(path: str, flags: int) -> int:
            return os.open(path, flags, 0o644, dir_fd=here)

        match action:
            case "list":
                return sorted((entry.name, entry.is_symlink()) for entry in os.scandir(here))
            case "read":
                with open(name, "rb", opener=opener) as file:
                    return file.read()
            case "write":
                with open(name, "ab", opener=opener) as appended:
                    return appended.write(b"through a directory")
            case "link":
                os.symlink("a", name, dir_fd=here)
            case "chmod":
                os.chmod(here, 0o750)
                return os.fstat(here).st_mode
            case "rename":
                os.rename(name, "b", src_dir_fd=here, dst_dir_fd=other)
            case _:
                return getattr(os, action)(name, dir_fd=here)
        return None

    def close_all(self) -> None:
        for slot in list(self.files):
            self.close(slot)
        while self.directories:
            os.close(self.directories.popitem()[1])

    def save(self, name: str, content: bytes) -> str:
        self.storage.delete(name)
        return self.storage.save(name, ContentFile(content))

    def list(self, name: str) -> object:
        return [sorted(each) for each in self.storage.listdir(name)]

    def open(self, slot: int, name: str, mode: str) -> None:
        self.close(slot)
        self.files[slot] = (self.root / name).open(mode, buffering=0)

    def use(self, slot: int, method: str, argument: Any) -> object:
        return getattr(self.files[slot], method)(argument) if slot in self.files else None

    def sync(self, slot: int) -> None:
        if slot in self.files:
            os.fsync(self.files[slot].fileno())

    def describe_open(self, slot: int) -> object:
        status = os.fstat(self.files[slot].fileno()) if slot in self.files else None
        return status and (status.st_size, status.st_mode)

    def send(self, slot: int) -> bytes | None:
        if slot not in self.files:
            return None
        with tempfile.TemporaryFile() as target:
            while os.sendfile(target.fileno(), self.files[slot].fileno(), target.tell(), CHUNK_SIZE):
                pass
            target.seek(0)
            return target.read()

    def write_through_copy(self, slot: int, content: bytes) -> None:
        if slot in self.files:
            with open(os.dup(self.files[slot].fileno()), "wb", buffering=0) as copy:
                copy.write(content)

    def hold(self, slot: int, name: str) -> None:
        """Open a file for reading, and map it without reading it."""
        self.open(slot, name, "rb")
        self.maps[slot] = mmap.mmap(self.files[slot].fileno(), 0, access=mmap.ACCESS_READ)

    def read_map(self, slot: int) -> bytes | None:
        return self.maps[slot][:] if slot in self.maps else None

    def replace(self, name: str, mode: str, content: bytes) -> None:
        """Write a file without changing it for its readers, as a write on another node does."""
        with tempfile.TemporaryDirectory(dir=self.root) as directory:
            new = Path(directory, "new")
            if (self.root / name).exists():
                shutil.copy(self.root / name, new)
            with new.open(mode) as file:
                file.write(content)
            new.replace(self.root / name)

    def kill_writer(self, name: str, mode: str) -> None:
        code = "import os, sys; f = open(*sys.argv[1:], 0); f.write(b'half'); os.kill(os.getpid(), 9)"
        subprocess.run([sys.executable, "-IS", "-c", code, self.root / name, mode], check=False)

    def close(self, slot: int) -> None:
        if slot in self.maps:
            self.maps.pop(slot).close()
        if slot in self.files:
            self.files.pop(slot).close()


def copy_tree(source: Path, target: Path) -> None:
    shutil.copytree(source, target, symlinks=True)


def rename_if_free(source: Path, target: Path) -> None:
    no_replace = 1
    if ctypes.CDLL(None, use_errno=True).renameat2(0, bytes(source), 0, bytes(target), no_replace):
        raise OSError(ctypes.get_errno(), "renameat2")


def call(method: str, *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(method), *arguments)


of_path = [os.mkdir, os.makedirs, os.rmdir, os.remove, os.listdir, shutil.rmtree, os.path.exists, os.path.isdir]
of_paths = [os.rename, rename_if_free, shutil.copy2, shutil.copyfile, copy_tree]
actions = st.sampled_from(["list", "read", "write", "link", "chmod", "rename", "mkdir", "rmdir", "remove", "readlink"])
calls_in_directory = call("in_directory", slots, actions, st.sampled_from(["a", "b", "e"]))
directory_names = st.sampled_from(["d", "d/e", "b", "d/b", "d0", "d0/e"])
calls = st.one_of(
    call("write", names, modes, contents),
    call("write", names, st.just("wb"), contents),
    call("save", names, contents),
    st.tuples(st.sampled_from(["read", "map", "describe", "set_time", "list", "describe_link"]), names),
    call("link", names, targets),
    call("link", st.sampled_from(["b", "d/b", "d0"]), targets),
    call("open_directory", slots, directory_names),
    call("with_paths", st.just(os.rename), directory_names, directory_names),
    calls_in_directory,
    calls_in_directory,
    call("with_path", st.sampled_from(of_path), names),
    call("with_path", st.just(os.truncate), names, sizes),
    call("with_path", st.just(os.chmod), names, st.sampled_from([0o700, 0o755])),
    call("with_paths", st.sampled_from(of_paths), names, names),
    call("open", slots, names, modes),
    call("use", slots, st.just("write"), contents),
    call("use", slots, st.sampled_from(["read", "seek", "truncate"]), sizes),
    call("write_through_copy", slots, contents),
    st.tuples(st.sampled_from(["sync", "close", "send", "describe_open"]), slots),
)

few_names = st.sampled_from(["a", "b"])
reading_calls = st.one_of(
    call("hold", slots, few_names),
    call("use", slots, st.just("read"), sizes),
    st.tuples(st.sampled_from(["send", "read_map", "describe_open"]), slots),
    st.tuples(st.sampled_from(["read", "map", "describe"]), few_names),
)
changing_calls = st.one_of(
    call("write", few_names, st.sampled_from(["wb", "ab"]), contents),
    call("with_path", st.just(os.remove), few_names),
    call("with_paths", st.just(os.replace), few_names, few_names),
    call("kill_writer", few_names, st.sampled_from(["wb", "ab"])),
)


def outcome(place: Place, method: str, *arguments: Any) -> object:
    try:
        return getattr(place, method)(*arguments)
    except (OSError, ValueError) as error:
        return type(error), getattr(error, "errno", None)


def content_of(root: Path) -> dict[str, object]:
    def content(path: Path) -> object:
        if path.is_symlink():
            return os.readlink(path).removeprefix(str(root))
        return path.read_bytes() if path.is_file() else None

    return {str(path.relative_to(root)): (path.lstat().st_mode, content(path)) for path in root.rglob("*")}


def generated(examples: int) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator for a test with `given`. LITEFS_TEST_SEED chooses other calls."""
    options = settings(
        max_examples=examples,
        phases=[Phase.generate],  # shrinking would take many minutes
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    return lambda test: seed(os.environ.get("LITEFS_TEST_SEED", "0"))(options(test))


START = [
    ("save", "d/a", b"first"),
    ("save", "d/e/a", b"second"),
    ("save", "a", b"third"),
    ("open_directory", 0, "d"),
    ("open_directory", 1, "d/e"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("role", "examples"), [("replica", 10), exhaustive("replica", 20), exhaustive("primary", 10)])
def test_same_results(nodes: Cluster, tmp_path: Path, role: str, examples: int) -> None:
    node = getattr(nodes, role)
    other = nodes.others(node)[-1]

    @generated(examples)
    @example([("open", 0, "a", "ab"), ("use", 0, "truncate", 3), ("read", "a"), ("use", 0, "write", b"!")])
    @given(st.lists(calls, min_size=12, max_size=25))
    def compare(program: list[tuple[Any, ...]]) -> None:
        local, shared = places = [Place(Path(tempfile.mkdtemp(dir=parent))) for parent in (tmp_path, node.media)]
        try:
            for step in [*START, *program]:
                assert outcome(shared, *step) == outcome(local, *step), step[:3]
            assert content_of(shared.root) == content_of(local.root)
        finally:
            for place in places:
                place.close_all()
        nodes.wait_equal(NAME)
        assert content_of(other.media / shared.root.name) == content_of(local.root)
        shutil.rmtree(local.root)

    compare()


def on_a_disk(step: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the call that has the effect of another node's: the manual's list of differences."""
    match step:
        case ("write", *arguments):
            return ("replace", *arguments)
        case ("kill_writer", name, "ab"):
            return ("replace", name, "ab", b"half")
        case ("kill_writer", name, _):
            return ("describe", name)
    return step


@pytest.mark.slow
@pytest.mark.parametrize("examples", [5, exhaustive(12)])
def test_files_stay_open_while_another_node_changes_them(nodes: Cluster, tmp_path: Path, examples: int) -> None:
    @generated(examples)
    @given(st.lists(st.tuples(changing_calls, st.lists(reading_calls, min_size=2, max_size=5)), min_size=3, max_size=6))
    def compare(program: list[tuple[tuple[Any, ...], list[tuple[Any, ...]]]]) -> None:
        local, shared = places = [Place(Path(tempfile.mkdtemp(dir=it))) for it in (tmp_path, nodes.replica.media)]
        other = Place(nodes.primary.media / shared.root.name)
        try:
            for place in places:
                for slot, name in enumerate("ab"):
                    place.write(name, "wb", name.encode() * 2 * CHUNK_SIZE)
                    place.hold(slot, name)
            for change, steps in program:
                outcome(other, *change)
                outcome(local, *on_a_disk(change))
                nodes.wait_equal(NAME)
                for step in [("read", "a"), ("read", "b"), *steps]:
                    assert outcome(shared, *step) == outcome(local, *step), (change[:3], step)
        finally:
            for place in places:
                place.close_all()

    compare()


moving_calls = st.one_of(
    call("with_paths", st.sampled_from([os.rename, rename_if_free]), directory_names, directory_names),
    call("with_paths", st.just(os.rename), st.sampled_from(["d", "d/e"]), st.sampled_from(["b", "d0"])),
    call("with_path", st.sampled_from([os.makedirs, shutil.rmtree]), directory_names),
    call("link", directory_names, targets),
    call("save", names, st.just(b"from another node")),
)
following_calls = st.one_of(
    calls_in_directory,
    calls_in_directory,
    call("open_directory", slots, directory_names),
    call("with_paths", st.just(os.rename), directory_names, directory_names),
    st.tuples(st.sampled_from(["read", "list", "describe_link"]), names | directory_names),
)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [5, exhaustive(12)])
def test_directories_stay_open_while_another_node_moves_them(nodes: Cluster, tmp_path: Path, examples: int) -> None:
    @generated(examples)
    @given(st.lists(st.tuples(moving_calls, st.lists(following_calls, min_size=2, max_size=4)), min_size=3, max_size=6))
    def compare(program: list[tuple[tuple[Any, ...], list[tuple[Any, ...]]]]) -> None:
        local, shared = places = [Place(Path(tempfile.mkdtemp(dir=it))) for it in (tmp_path, nodes.replica.media)]
        other = Place(nodes.primary.media / shared.root.name)
        try:
            for step in START:
                assert outcome(shared, *step) == outcome(local, *step)
            for change, steps in program:
                assert outcome(other, *change) == outcome(local, *change), change
                nodes.wait_equal(NAME)
                for step in steps:
                    assert outcome(shared, *step) == outcome(local, *step), (change, step)
            assert content_of(shared.root) == content_of(other.root) == content_of(local.root)
        finally:
            for place in places:
                place.close_all()

    compare()
