"""Real nodes after the loss of all machines, from an old disk image, and as a clone."""

from __future__ import annotations

import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.plan import plan
from litefs_django._litefs.backup.records import read_mark
from litefs_django._litefs.backup.status_file import BackupStatus, read
from litefs_django._litefs.backup.store import BackupStore
from tests.backup.transactions import restored
from tests.cluster.backup.stored import wait_until_stored
from tests.cluster.run.applications import python
from tests.cluster.run.nodes import DATABASE, SupervisedNode, primary_of, raft_nodes, static_nodes
from tests.machine import wait_until

pytestmark = pytest.mark.cluster

MakeNodes = Callable[..., list[SupervisedNode]]

# The application's first line shows what a first request would find.
FIRST_REQUEST = """
import signal, sqlite3, sys
print(*(name for (name,) in sqlite3.connect(sys.argv[1]).execute("SELECT name FROM t")), flush=True)
signal.pause()
"""


@pytest.fixture
def make_nodes(tmp_path: Path, litefs_binary: Path) -> Iterator[MakeNodes]:
    """Each call returns another cluster with the same BACKUP, not started. Several nodes use Raft."""
    (tmp_path / "store").mkdir()
    numbers = count()
    with ExitStack() as stack:

        def make(size: int = 1) -> list[SupervisedNode]:
            (directory := tmp_path / f"cluster{next(numbers)}").mkdir()
            create = static_nodes if size == 1 else raft_nodes
            nodes = create(size, directory, litefs_binary, BACKUP=f"file://{tmp_path}/store", DRAIN_TIME=0)
            return [stack.enter_context(node) for node in nodes]

        yield make


def write(nodes: Sequence[SupervisedNode], name: str) -> None:
    with closing(sqlite3.connect(primary_of(nodes).mount / DATABASE, isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE IF NOT EXISTS t (name TEXT)")
        connection.execute("INSERT INTO t VALUES (?)", [name])


def store(nodes: Sequence[SupervisedNode], name: str) -> float:
    """Write a row, and wait until the backup has it. Return a time at which it was the last one."""
    write(nodes, name)
    wait_until_stored(nodes)
    moment = int(time.time()) + 0.999
    wait_until(lambda: time.time() > moment + 0.1, "the second has ended")
    return moment


def names(tmp_path: Path, at: float | None = None) -> list[str]:
    restored(BackupStore(f"file://{tmp_path}/store/{DATABASE}"), tmp_path / "restored", at)
    with closing(sqlite3.connect(tmp_path / "restored")) as connection:
        return [name for (name,) in connection.execute("SELECT name FROM t")]


def start_restoring(nodes: Sequence[SupervisedNode], *at: str) -> list[str]:
    """Return what each application has found at its start."""
    for node in nodes:
        node.start("--restore", *at, application=python(FIRST_REQUEST, str(node.mount / DATABASE)))
    return [node.wait_for_line("app | ").removeprefix("app | ") for node in nodes]


def wait_until_refused(node: SupervisedNode) -> None:
    node.wait_for(lambda: read(node.run_path).get(DATABASE, BackupStatus()).needs_decision, "the node refuses")


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.ci_variants("3")
def test_all_machines_are_lost(make_nodes: MakeNodes, tmp_path: Path, size: int) -> None:
    (first,) = make_nodes()
    first.start_and_wait("--restore")
    assert first.found("so it starts empty")
    early, late = store([first], "a"), store([first], "b")
    first.stop()

    nodes = make_nodes(size)
    assert start_restoring(nodes) == ["a b"] * size
    store(nodes, "c")
    assert (names(tmp_path), names(tmp_path, late)) == (["a", "b", "c"], ["a", "b"])
    assert not read(wait_until_stored(nodes).run_path)[DATABASE].error
    moment = datetime.fromtimestamp(int(early), UTC).isoformat()
    nodes[0].stop()
    assert start_restoring(nodes[:1], moment) == ["a b c"]  # the cluster has data
    if size == 1:
        nodes[0].stop()
        third = make_nodes()
        assert start_restoring(third, moment) == ["a"]
        store(third, "d")
        assert (names(tmp_path), names(tmp_path, late)) == (["a", "d"], ["a", "b"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("problem", "message"),
    [
        ("moment", "moments that can be restored: --restore '"),
        ("disk", "Is the disk mounted?"),
        ("file", "damaged"),
    ],
)
def test_site_does_not_start_empty(make_nodes: MakeNodes, tmp_path: Path, problem: str, message: str) -> None:
    (first,), (second,) = make_nodes(), make_nodes()
    first.start_and_wait()
    store([first], "a")
    first.stop()
    if problem == "disk":
        (tmp_path / "store").rename(tmp_path / "away")
    elif problem == "file":
        for file in (tmp_path / "store").glob("*/ltx/9/*"):
            file.write_bytes(file.read_bytes()[:-1])
    second.start("--restore", *["2020-01-01 12:00"] * (problem == "moment"))
    assert second.wait() == 1
    assert second.found(message), second.output()
    assert not second.found("app | ")


@pytest.mark.parametrize(
    ("option", "litefs", "message"),
    [
        ([], {}, '--restore needs LITEFS["BACKUP"]'),
        (["17:59"], {"BACKUP": "file:///x"}, "--restore '17:59' needs a date"),
    ],
)
def test_invalid_option(
    tmp_path: Path, litefs_binary: Path, option: list[str], litefs: dict[str, str], message: str
) -> None:
    (node,) = static_nodes(1, tmp_path, litefs_binary, **litefs)
    assert message in node.run_command("litefs_run", "--restore", *option, "--", "true").stdout


@pytest.mark.slow
def test_old_disk_image(make_nodes: MakeNodes, tmp_path: Path) -> None:
    (node,) = make_nodes()
    node.start_and_wait()
    store([node], "a")
    node.stop()
    shutil.copytree(node.data, tmp_path / "image")
    node.start_and_wait()
    moment = store([node], "b")
    assert "already writes" in node.run_command("litefs_backups", "--take-over").stdout
    node.stop()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "image", node.data)

    node.start_and_wait()
    for name in "cde":
        write([node], name)
    wait_until_refused(node)
    status = node.run_command("litefs_status")
    assert (status.returncode, "litefs_backups --take-over" in " ".join(status.stdout.split())) == (1, True)
    assert "this node stores nothing" in " ".join(node.run_command("litefs_check").stdout.split())
    assert names(tmp_path) == ["a", "b"]
    assert "this node now writes" in node.run_command("litefs_backups", "--take-over").stdout
    wait_until_stored([node])
    assert (names(tmp_path), names(tmp_path, moment)) == (["a", "c", "d", "e"], ["a", "b"])
    assert "history 0 (left behind)" in node.run_command("litefs_backups").stdout
    assert "Healthy." in node.run_command("litefs_status").stdout


@pytest.mark.slow
def test_clone_of_an_idle_site(make_nodes: MakeNodes, tmp_path: Path) -> None:
    """The clone has all transactions, and so has to notice that the site is running."""
    (site,), (clone,) = make_nodes(), make_nodes()
    site.start_and_wait()
    store([site], "site")
    shutil.copytree(site.data, clone.data)
    clone.start_and_wait()
    write([clone], "clone")
    clone.wait_for_line("waiting up to")
    store([site], "more")
    wait_until_refused(clone)
    wait_until_refused(site)
    assert "Another primary" in site.run_command("litefs_status").stdout
    assert names(tmp_path) == ["site", "more"]


@pytest.mark.slow
def test_heir_continues_without_a_stored_transaction(make_nodes: MakeNodes, tmp_path: Path) -> None:
    """The primary stores a transaction that reaches no replica, and dies. The next one needs no admin."""
    nodes = make_nodes(3)
    for node in nodes:
        node.litefs |= {"SYNCHRONOUS_MODE": False, "LEASE_TTL": 10}
        node.start()
    store(nodes, "a")
    primary, backup = primary_of(nodes), BackupStore(f"file://{tmp_path}/store/{DATABASE}")
    others = [node for node in nodes if node is not primary]
    wait_until(lambda: (mark := read_mark(backup)) and len(mark.nodes or ()) == 3, "the mark names all nodes")
    with ExitStack() as stack:
        for node in others:  # a reader keeps LiteFS from applying transactions
            reader = stack.enter_context(closing(sqlite3.connect(node.mount / DATABASE, isolation_level=None)))
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM t").fetchall()
        write([primary], "received")
        write([primary], "lost")
        write([primary], "also lost")
        wait_until_stored([primary])
        moment = plan(Catalog(backup)).end.time / SECOND  # the primary may die before it confirms a later one
        primary.kill_all()
        for node in others:
            node.litefs_process().kill()
    store(others, "b")
    assert len(Catalog(backup).histories) == 2
    assert names(tmp_path, moment) == ["a", "received", "lost", "also lost"]
    assert "also lost" not in names(tmp_path)
