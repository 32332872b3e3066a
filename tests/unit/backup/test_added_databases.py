"""A database that is not in the settings is neither taken for deleted, nor taken over by a copy of the site."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.backup import process
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.discovery import why_absent
from litefs_django.backup.errors import NotInBackup, Waiting
from litefs_django.backup.job import Job, Role, Shared
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.process_config import BackupConfig
from litefs_django.backup.records import read_manifest
from litefs_django.backup.status_file import StatusFile
from litefs_django.backup.store import SNAPSHOTS, BackupStore
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from tests.unit.backup.simulation import DAY, Node


def config_for(tmp_path: Path, url: str) -> BackupConfig:
    return BackupConfig(
        name="a",
        url=url,
        keep=DAY,
        databases=("db",),
        mount_path=tmp_path,
        data_path=tmp_path,
        run_path=tmp_path,
        litefs_url="",
    )


def test_lost_snapshots(node: Node, store: BackupStore) -> None:
    store.delete(store.files(SNAPSHOTS))
    with pytest.raises(NotInBackup, match="no complete backup"):
        why_absent(Catalog(store), None, node.keep)


def test_expired_moment(node: Node, store: BackupStore) -> None:
    at = time.time()
    assert why_absent(Catalog(store), at - 60, node.keep) == "its backup begins after that time"
    node.write()
    node.wait(node.keep + DAY)
    with pytest.raises(NotInBackup) as error:
        why_absent(Catalog(store), at, node.keep)
    assert error.value.before is None
    assert error.value.after > at


def test_deleted_only_in_a_former_history(node: Node, store: BackupStore, tmp_path: Path) -> None:
    node.disk.commit({}, 0)
    node.wait(2)
    deleted = time.time() + 30
    time.sleep(60)
    other = Node(tmp_path / "other", store)
    other.write()
    other.take_over()
    assert why_absent(Catalog(store), None, node.keep) == ""
    store.delete(store.files(SNAPSHOTS, 1))
    assert why_absent(Catalog(store), deleted, node.keep) == "it was deleted"
    with pytest.raises(NotInBackup, match="lacks a snapshot"):
        why_absent(Catalog(store), None, node.keep)


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize(
    ("refusal", "error", "epoch"),
    [("", None, 2), ("is written by another primary", None, 1), ("", Waiting("waiting"), 1)],
)
def test_a_refused_node_continues_none(tmp_path: Path, refusal: str, error: Exception | None, epoch: int) -> None:
    url = f"file://{tmp_path}/store"
    node = Node(tmp_path / "dbs/acme", BackupStore(f"{url}/acme"))
    node.write()
    node.stop()
    node.start()
    (tmp_path / "dbs/db/ltx").mkdir(parents=True)
    NodeRecord(tmp_path, "acme", node.store.url).record_takeover("", node.disk.last)
    NodeRecord(tmp_path, "db", f"{url}/db").remember(refusal=refusal)
    config = config_for(tmp_path, url)
    shared = Shared(config, node.cluster, StatusFile(tmp_path), threading.Event(), lambda: Role.PRIMARY, lambda: None)
    with ThreadPoolExecutor(1) as maintaining, ThreadPoolExecutor(1) as storing:
        leader = Job("db", shared, storing, maintaining, None)
        leader._report.publish(leader._report.status, error)
        Job("acme", shared, storing, maintaining, leader).advance(int(time.time()), Role.PRIMARY)
    manifest = read_manifest(node.store)
    assert manifest is not None
    assert manifest.term == epoch


def test_the_files_do_not_queue_behind_the_databases_that_wait_for_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "_STORING_THREADS", 1)
    for name in ("acme", DIRECTORIES_DATABASE.name):
        (tmp_path / "dbs" / name).mkdir(parents=True)
    jobs = process._Jobs(config_for(tmp_path, f"file://{tmp_path}/store"), Mock(), Mock(), threading.Event())
    jobs._add_jobs()
    has_stored = threading.Event()
    waiting = jobs._jobs["acme"]._storing.submit(has_stored.wait, 2)
    jobs._jobs[DIRECTORIES_DATABASE.name]._storing.submit(has_stored.set)
    assert waiting.result()


def test_rows_from_the_wait_for_the_files_are_left_to_the_next_step(node: Node) -> None:
    assert node.backup is not None
    second = int(time.time())
    stored = node.backup.last_txid
    time.sleep(2)
    node.disk.change(node.choose)
    time.sleep(3)
    assert node.backup.store_new(second)
    assert node.backup.last_txid == stored
    node.tick()
    assert node.backup.last_txid == node.disk.last


@pytest.mark.usefixtures("clock")
def test_the_step_that_takes_over_waits_for_the_files(tmp_path: Path) -> None:
    url = f"file://{tmp_path}/store"
    node = Node(tmp_path / "dbs/db", BackupStore(f"{url}/db"))
    node.disk.change(node.choose)
    config = config_for(tmp_path, url)
    shared = Shared(config, node.cluster, StatusFile(tmp_path), threading.Event(), lambda: Role.PRIMARY, lambda: None)
    files = Mock()
    files.is_still_storing.return_value = False
    shared.jobs[DIRECTORIES_DATABASE.name] = files
    second = int(time.time())
    with ThreadPoolExecutor(1) as storing:
        Job("db", shared, storing, Mock(), None).advance(second, Role.PRIMARY)
    files.is_still_storing.assert_called_once_with(second)
