"""The uploads that a site has before its nodes start."""

import fcntl
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from litefs_django.directories.store import PART_SIZE
from tests.support.fixtures import MakeCluster
from tests.support.node import Node

SITE = {"server": "gunicorn", "shares_media": True}


def fill(directory: Path, contents: dict[str, bytes]) -> None:
    for name, content in contents.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def files_in(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@contextmanager
def blocking_readers(path: Path) -> Iterator[Callable[[], bool]]:
    """Let open() of this file wait. Yield a function that returns True once a process has called it."""
    with path.open("r+b") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # the default signal would end this process
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield lambda: fcntl.fcntl(file, fcntl.F_GETLEASE) != fcntl.F_WRLCK


def has_application(node: Node) -> bool:
    return node.status()["application"] is not None


@pytest.mark.slow
def test_no_node_serves_before_a_replica_has_shared_its_uploads(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(**SITE)
    *others, owner = cluster.nodes
    owner.member["PRIORITY"] = 0
    uploads = {"a": os.urandom(PART_SIZE + 1), "b": b"small", "scans/c": b"private"}
    fill(owner.media, uploads)
    with blocking_readers(owner.media / "b") as is_reading:
        for node in cluster.nodes:
            node.start()
        owner.wait_for(is_reading, "it has copied the first file")
        owner.kill("all")
    for node in others:
        node.wait_for_line(f"{owner.name} (not answering)")
        assert not has_application(node)

    cluster.start()
    for node in cluster.nodes:
        assert files_in(node.media) == uploads
    (cluster.primary.media / "scans/c").unlink()
    assert owner.stop() == 0
    assert os.listdir(owner.media) == []
    assert files_in(owner.data / "originals/media") == uploads


@pytest.mark.exhaustive
def test_the_files_of_each_node_are_shared_once(make_cluster: MakeCluster) -> None:
    """Here with a fixed primary, and without forwarded requests."""
    cluster = make_cluster(election="static", FORWARDING="replay", **SITE)
    in_git = {"in git/default.png": b"of all"}
    for node in cluster.nodes:
        fill(node.media, in_git | {node.name: b"own"})
    cluster.start()
    own = {node.name: b"own" for node in cluster.nodes}
    for node in cluster.nodes:
        assert files_in(node.media) == in_git | own

    replica = cluster.replica
    (replica.media / "in git/default.png").unlink()
    assert replica.stop() == 0
    later = {"later": b"written while the node was stopped"}
    fill(replica.media, in_git | later)
    replica.start_and_wait()
    assert files_in(cluster.primary.media) == own | later


@pytest.mark.exhaustive
def test_a_replica_gets_the_setting_before_the_primary(start_cluster: MakeCluster) -> None:
    cluster = start_cluster(server="gunicorn")
    replica = cluster.replica
    assert replica.stop() == 0
    replica.share_media()
    fill(replica.media, {"a": b"old"})
    replica.start_and_wait()
    assert files_in(replica.media) == {"a": b"old"}
