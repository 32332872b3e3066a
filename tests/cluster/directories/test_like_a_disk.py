"""Runs generated calls on a local directory and on a shared one, and compares each result."""

from __future__ import annotations

import mmap
import os
import shutil
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import IO, Any

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from litefs_django.directories.database import CHUNK_SIZE, NAME
from tests.support.cluster import Cluster
from tests.support.variants import exhaustive


class Content(bytes):
    """Hypothesis reports a failure only if its arguments have a short representation."""

    def __repr__(self) -> str:
        return f"<{len(self)} bytes that begin with {self[:4]!r}>"


names = st.sampled_from(["a", "b", "d", "d/a", "d/b", "d/e", "d/e/a", "d-x", "d0", "ü %_'.txt", "n" * 256])
sizes = st.sampled_from([0, 1, 5, 4096, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 8 * CHUNK_SIZE + 1])
contents = st.builds(lambda size, seed: Content(Random(seed).randbytes(size)), sizes, st.integers(0, 9))
modes = st.sampled_from(["rb", "r+b", "wb", "w+b", "ab", "a+b", "xb"])
slots = st.integers(0, 1)


class Place:
    """A directory, and the files that the calls have left open."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.storage = FileSystemStorage(root)
        self.files: dict[int, IO[bytes]] = {}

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
        if not target.startswith(f"{source}/") or function in (os.rename, os.replace):  # a copy would never end
            function(self.root / source, self.root / target)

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

    def close(self, slot: int) -> None:
        if slot in self.files:
            self.files.pop(slot).close()


def call(method: str, *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(method), *arguments)


of_path = [os.mkdir, os.makedirs, os.rmdir, os.remove, os.listdir, shutil.rmtree, os.path.exists, os.path.isdir]
of_paths = [os.rename, os.replace, shutil.copy2, shutil.copyfile, shutil.copytree]
calls = st.one_of(
    call("write", names, modes, contents),
    call("write", names, st.just("wb"), contents),
    call("save", names, contents),
    st.tuples(st.sampled_from(["read", "map", "describe", "set_time", "list"]), names),
    call("with_path", st.sampled_from(of_path), names),
    call("with_path", st.just(os.truncate), names, sizes),
    call("with_path", st.just(os.chmod), names, st.sampled_from([0o700, 0o755])),
    call("with_paths", st.sampled_from(of_paths), names, names),
    call("open", slots, names, modes),
    call("use", slots, st.just("write"), contents),
    call("use", slots, st.sampled_from(["read", "seek", "truncate"]), sizes),
    st.tuples(st.sampled_from(["sync", "close"]), slots),
)


def outcome(place: Place, method: str, *arguments: Any) -> object:
    try:
        return getattr(place, method)(*arguments)
    except (OSError, ValueError) as error:
        return type(error), getattr(error, "errno", None)


def content_of(root: Path) -> dict[str, object]:
    return {
        str(path.relative_to(root)): (path.stat().st_mode, path.read_bytes() if path.is_file() else None)
        for path in root.rglob("*")
    }


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("examples", [10, exhaustive(300)])
@pytest.mark.parametrize("role", [exhaustive("primary"), "replica"])
def test_same_results(nodes: Cluster, tmp_path: Path, role: str, examples: int) -> None:
    node = getattr(nodes, role)
    other = nodes.others(node)[-1]

    # Shrinking would take many minutes.
    @settings(
        max_examples=examples,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @example([("open", 0, "a", "ab"), ("use", 0, "truncate", 3), ("read", "a"), ("use", 0, "write", b"!")])
    @given(st.lists(calls, min_size=12, max_size=25))
    def compare(program: list[tuple[Any, ...]]) -> None:
        local, shared = places = [Place(Path(tempfile.mkdtemp(dir=parent))) for parent in (tmp_path, node.media)]
        try:
            for step in [("save", "d/a", b"first"), ("save", "a", b"second"), *program]:
                assert outcome(shared, *step) == outcome(local, *step), step[:3]
            assert content_of(shared.root) == content_of(local.root)
        finally:
            for place in places:
                for slot in list(place.files):
                    place.close(slot)
        nodes.wait_equal(NAME)
        assert content_of(other.media / shared.root.name) == content_of(local.root)
        shutil.rmtree(local.root)

    compare()
