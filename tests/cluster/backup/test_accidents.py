"""Real nodes after the loss of all machines, from an old disk image, and as a clone."""

import os
import shutil
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import pytest

from litefs_django.backup.records import read_manifest, write_manifest
from litefs_django.backup.store import BackupStore
from litefs_django.directories.database import NAME as FILES
from tests.support.applications import IDLE, python
from tests.support.backups import add_names, backup_status, restored_names, wait_until_stored
from tests.support.cluster import Cluster
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.machine import wait_until
from tests.support.node import DATABASE, Node
from tests.support.variants import exhaustive

# The application's first line shows what a first request would find.
FIRST_REQUEST = """
import signal, sqlite3, sys
print(*(name for (name,) in sqlite3.connect(sys.argv[1]).execute("SELECT name FROM t")), flush=True)
signal.pause()
"""


@pytest.fixture
def make_site(make_cluster: MakeCluster, tmp_path: Path) -> MakeCluster:
    """Each call returns another cluster with the same BACKUP, not started. Several nodes use Raft."""
    (tmp_path / "store").mkdir()
    directories = (tmp_path / f"cluster{number}" for number in count())

    def make(size: int = 1, **options: object) -> Cluster:
        options |= {"election": "static"} if size == 1 else {"LEASE_TTL": LONG_LEASE}
        return make_cluster(size, next(directories), BACKUP=f"file://{tmp_path}/store", **options)

    return make


def store(primary: Node, name: str) -> float:
    """Write a row, and wait until the backup has it. Return a time at which it was the last one."""
    add_names(primary, name)
    wait_until_stored(primary)
    moment = int(time.time()) + 0.999
    wait_until(lambda: time.time() > moment + 0.1, "the second has ended")
    return moment


def names(tmp_path: Path, at: float | None = None) -> list[str]:
    return restored_names(BackupStore(f"file://{tmp_path}/store/{DATABASE}"), at)


def start_restoring(nodes: Sequence[Node], *at: str) -> list[str]:
    """Return what each application has found at its start."""
    for node in nodes:
        node.start("--restore", *at, application=python(FIRST_REQUEST, str(node.database())))
    return [node.wait_for_line("app | ").removeprefix("app | ") for node in nodes]


def wait_until_refused(node: Node) -> None:
    node.wait_for(lambda: backup_status(node).needs_decision, "the node refuses")


@pytest.mark.exhaustive
def test_all_machines_are_lost(make_site: MakeCluster, tmp_path: Path) -> None:
    first, second, third = make_site().primary, make_site().primary, make_site(3)
    first.start_and_wait("--restore")
    assert first.found("so it starts empty")
    early, late = store(first, "a"), store(first, "b")
    first.stop()

    moment = datetime.fromtimestamp(int(early), UTC).isoformat()
    assert start_restoring([second], moment) == ["a"]
    store(second, "c")
    second.stop()
    assert start_restoring([second], moment) == ["a c"]  # the node has data
    wait_until_stored(second)
    second.stop()

    assert start_restoring(third.nodes) == ["a c"] * 3
    store(third.primary, "d")
    assert (names(tmp_path), names(tmp_path, late)) == (["a", "c", "d"], ["a", "b"])
    assert not backup_status(third.primary).error
    replica = third.replica
    replica.stop()
    assert start_restoring([replica], moment) == ["a c d"]  # the cluster has data


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "files", "mistake"),
    [(1, ["upload"], "disk"), exhaustive(3, ["upload"], "disk"), exhaustive(3, [], "url")],
)
def test_files_return_after_a_start_without_the_backup(
    make_site: MakeCluster, tmp_path: Path, size: int, files: list[str], mistake: str
) -> None:
    """The first start has a wrong URL, or finds an empty mount point."""
    lost, new = make_site(shares_media=True).primary, make_site(size, server="gunicorn", shares_media=True)
    lost.start_and_wait()
    for name in files:
        (lost.media / name).write_text("kept")
    store(lost, "a")
    wait_until_stored(lost, FILES)
    lost.stop()
    if size == 1:  # as if the backup of the files had begun before LiteFS knew its cluster
        files_store = BackupStore(f"file://{tmp_path}/store/{FILES}", mkdir=False)
        manifest = read_manifest(files_store)
        assert manifest is not None
        write_manifest(files_store, replace(manifest, cluster=None))

    empty = tmp_path / ("store" if mistake == "disk" else "typo")
    (tmp_path / "store").rename(tmp_path / "away")
    empty.mkdir()
    for node in new.nodes:
        node.litefs["BACKUP"] = f"file://{empty}"
        node.start("--restore", application=python(IDLE))
    for node in new.nodes:
        node.wait_for_line("app | application runs")
    (new.wait_settled().media / "of the empty site").mkdir()
    new.wait_equal(FILES)
    wait_until_stored(new.primary, FILES)
    for node in new.nodes:
        node.stop()
        node.litefs["BACKUP"] = f"file://{tmp_path}/store"
    shutil.rmtree(empty)
    (tmp_path / "away").rename(tmp_path / "store")

    assert start_restoring(new.nodes) == ["a"] * size
    primary = new.wait_settled()
    new.wait_equal(FILES)
    assert [os.listdir(node.media) for node in new.nodes] == [files] * size
    assert any(node.found("replaces the shared files of an earlier start") for node in new.nodes)
    (primary.media / "later").write_text("new")
    wait_until_stored(primary, FILES)
    assert not backup_status(primary, FILES).error


@pytest.mark.slow
def test_site_does_not_start_empty(make_site: MakeCluster, tmp_path: Path) -> None:
    def assert_fails(message: str, *at: str) -> None:
        node = make_site().primary
        node.start("--restore", *at)
        assert node.wait() == 1
        assert node.found(message)
        assert not node.found("app | ")

    first = make_site().primary
    first.start_and_wait()
    store(first, "a")
    first.stop()
    assert_fails("moments that can be restored: --restore '", "2020-01-01 12:00")
    for file in (tmp_path / "store").glob("*/ltx/9/*"):
        file.write_bytes(file.read_bytes()[:-1])
    assert_fails("damaged")
    (tmp_path / "store").rename(tmp_path / "away")
    assert_fails("Is the disk mounted?")


def test_invalid_option(make_site: MakeCluster) -> None:
    node = make_site().primary
    assert "--restore '17:59' needs a date" in node.run_command("litefs_run", "--restore", "17:59", "--", "true").stdout
    del node.litefs["BACKUP"]
    assert '--restore needs LITEFS["BACKUP"]' in node.run_command("litefs_run", "--restore", "--", "true").stdout


@pytest.mark.exhaustive
def test_old_disk_image(make_site: MakeCluster, tmp_path: Path) -> None:
    node = make_site().primary
    node.start_and_wait()
    store(node, "a")
    node.stop()
    shutil.copytree(node.data, tmp_path / "image")
    node.start_and_wait()
    moment = store(node, "b")
    assert "already writes" in node.run_command("litefs_backups", "--take-over").stdout
    node.stop()
    shutil.rmtree(node.data)
    shutil.copytree(tmp_path / "image", node.data)

    node.start_and_wait()
    add_names(node, "c", "d", "e")
    wait_until_refused(node)
    status = node.run_command("litefs_status")
    assert (status.returncode, "litefs_backups --take-over" in " ".join(status.stdout.split())) == (1, True)
    assert "this node stores nothing" in " ".join(node.run_command("litefs_check").stdout.split())
    assert names(tmp_path) == ["a", "b"]
    assert "this node now writes" in node.run_command("litefs_backups", "--take-over").stdout
    wait_until_stored(node)
    assert (names(tmp_path), names(tmp_path, moment)) == (["a", "c", "d", "e"], ["a", "b"])
    assert "history 0 (left behind)" in node.run_command("litefs_backups").stdout
    assert "Healthy." in node.run_command("litefs_status").stdout


@pytest.mark.exhaustive
def test_clone_of_an_idle_site(make_site: MakeCluster, tmp_path: Path) -> None:
    """The clone has all transactions, and so has to notice that the site is running."""
    site, clone = make_site().primary, make_site().primary
    site.start_and_wait()
    store(site, "site")
    shutil.copytree(site.data, clone.data)
    clone.start_and_wait()
    add_names(clone, "clone")
    clone.wait_for_line("waiting up to")
    store(site, "more")
    wait_until_refused(clone)
    wait_until_refused(site)
    assert "Another primary" in site.run_command("litefs_status").stdout
    assert names(tmp_path) == ["site", "more"]
