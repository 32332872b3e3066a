"""The frozen data of each format (tests/released/frozen.py), read without nodes."""

import re
import shutil
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import pytest

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.discovery import find_added
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.overview import overview
from litefs_django.backup.store import BackupStore, database_url
from litefs_django.cluster.raft.in_sync_tracker import InSyncFile
from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY, RaftFile
from litefs_django.cluster.standby.spool import Spool
from litefs_django.directories.database import NAME as DIRECTORIES
from tests.released import format2_backups, frozen
from tests.released.frozen import Archive, Facts
from tests.support.damage import execute
from tests.support.migrating_site import doubt_about
from tests.support.node import DATABASE, Node
from tests.support.plain import select
from tests.support.stored_data import data_of, stored_data
from tests.unit.backup.transactions import restored

# Copies the files of the shared directory to MEDIA_ROOT, which stands for its mount.
COPY_SHARED_FILES = """
from pathlib import Path
from django.conf import settings
from litefs_django.directories import database, store
with database.plain_file(Path({database!r})):
    files = store.Store("media")
    for name in {names!r}:
        path = Path(settings.MEDIA_ROOT, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            files.copy(files.find("/" + name), file)
"""


class Thawed(NamedTuple):
    archive: Archive
    directory: Path
    facts: Facts

    def data(self, node: str) -> Path:
        return self.directory / node / "data"

    def store(self, database: str) -> BackupStore:
        return BackupStore(database_url(f"file://{self.directory}/backup", database))

    def copy(self, node: str, database: str, target: Path) -> Path:
        """Copy a node's database out of LiteFS's files."""
        source = self.data(node) / "dbs" / database
        shutil.copy(source / "database", target)
        if (source / "wal").exists():
            shutil.copy(source / "wal", f"{target}-wal")
        return target


def each_archive(condition: Callable[[Archive], object] = bool) -> pytest.MarkDecorator:
    archives = [archive for archive in frozen.ARCHIVES if condition(archive)]
    return pytest.mark.parametrize("archive", archives, ids=str)


@pytest.fixture
def thawed(archive: Archive, tmp_path: Path) -> Thawed:
    return Thawed(archive, tmp_path, frozen.thaw(archive, tmp_path))


@pytest.fixture
def site(thawed: Thawed, tmp_path: Path) -> Node:
    """The project without LiteFS, on a copy of the primary's database."""
    node = Node({"NODE": "plain"}, tmp_path / "plain")
    node.litefs = {"ENABLED": False}
    node.django = frozen.cluster_options(thawed.archive, tmp_path)["django"]
    node.django["DATABASE"] = {"NAME": str(thawed.copy(thawed.facts.primary, DATABASE, tmp_path / DATABASE))}
    node.django["MEDIA_ROOT"] = str(node.media)
    return node


def test_each_archive_is_listed() -> None:
    assert set(frozen.DIRECTORY.iterdir()) == {format2_backups.PATH, *(archive.path for archive in frozen.ARCHIVES)}


@each_archive(lambda archive: archive.election == "raft")
def test_rafts_files(thawed: Thawed) -> None:
    facts = thawed.facts
    for name in (facts.primary, facts.successor):
        directory = thawed.data(name) / RAFT_DIRECTORY
        record = RaftFile(directory).record
        assert (record.cluster_id, record.has_vote_record) == (facts.cluster_id, True)
        if thawed.archive.format >= 2:
            assert {facts.primary, facts.successor} <= set(InSyncFile(directory).record.nodes)


@each_archive(lambda archive: archive.has_spool)
def test_the_spool_has_the_last_write(thawed: Thawed, tmp_path: Path) -> None:
    facts = thawed.facts
    applied = thawed.copy(facts.successor, DATABASE, tmp_path / DATABASE)
    assert select(applied, "SELECT name FROM cluster_tag ORDER BY id") == facts.tags[:-1]

    directory = thawed.data(facts.successor) / RAFT_DIRECTORY
    spool = Spool(directory)
    last = spool.read()[-1]
    assert not spool.is_damaged
    assert spool.id == InSyncFile(directory).record.receivers[facts.successor]
    on_primary = max((thawed.data(facts.primary) / "dbs" / DATABASE / "ltx").glob("*.ltx"))
    assert (last.database, last.content) == (DATABASE, on_primary.read_bytes())


@each_archive(lambda archive: archive.has_backup)
def test_the_backup(thawed: Thawed, tmp_path: Path) -> None:
    facts, copy = thawed.facts, tmp_path / "restored"
    for moment, tables in facts.moments.items():
        restored(thawed.store(DATABASE), copy, datetime.fromisoformat(moment).timestamp())
        assert frozen.tables(copy) == tables, moment
    for database, tables in facts.databases.items():
        store = thawed.store(database)
        restored(store, copy)
        assert frozen.tables(copy) == tables, database
        manifest = Catalog(store).manifest
        assert manifest is not None
        assert (manifest.node, manifest.cluster) == (facts.primary, facts.cluster_id)
        assert NodeRecord(thawed.data(facts.primary), database, store.url).has_written
    histories = [(each.history.name, each.gaps) for each in overview(Catalog(thawed.store(DATABASE)))]
    assert histories == ([("0", []), ("1", [])] if thawed.archive.has_histories else [("0", [])])


@each_archive(lambda archive: archive.has_backup)
def test_another_site_does_not_take_the_database_for_an_added_one(thawed: Thawed) -> None:
    url = f"file://{thawed.directory}/backup"
    assert DATABASE not in find_added(url, ["other.sqlite3"])
    assert DATABASE not in find_added(url, [])


@pytest.mark.slow
@each_archive(lambda archive: archive.election == "raft" and archive.has_uploads)
def test_uploads_and_tasks(site: Node) -> None:
    after_run = {**data_of(frozen.UPLOAD), "tasks": [f"{frozen.UPLOAD} later"], "results": [frozen.UPLOAD]}
    assert stored_data(site, "run") == after_run


@pytest.mark.slow
@each_archive(lambda archive: archive.election == "raft" and archive.has_signed_urls)
def test_signed_urls(thawed: Thawed, site: Node, tmp_path: Path) -> None:
    facts = thawed.facts
    if thawed.archive.has_directories:
        database = str(thawed.copy(facts.primary, DIRECTORIES, tmp_path / DIRECTORIES))
        names = [frozen.SHARED_FILE, *facts.signed_in_directory.values()]
        site.succeed("shell", "--command", COPY_SHARED_FILES.format(database=database, names=names))
        assert (site.media / frozen.SHARED_FILE).read_text() == frozen.SHARED_TEXT
    assert frozen.open_signed_urls(site, facts) == facts.signed_in_database | facts.signed_in_directory


@pytest.mark.slow
@each_archive(lambda archive: archive.election == "raft")
def test_the_migration_continues(thawed: Thawed, site: Node, tmp_path: Path) -> None:
    """Its first operation has made the price 500, and must not run again."""
    site.django |= frozen.with_shop(site)
    execute(tmp_path / DATABASE, "CREATE TABLE shop_log (price)")
    if thawed.archive.format <= 4:
        # These formats do not record whether the second operation was begun.
        refusal = site.run_command("litefs_migrate").stdout
        assert f"has the changes of 1 of its operations, and {doubt_about(2)}" in refusal
        assert "by an earlier litefs_django" in refusal
        site.succeed("litefs_migrate", "--record", re.findall(r"--record (\S+)", refusal)[-1], "1")
    site.succeed("litefs_migrate")
    assert select(tmp_path / DATABASE, "SELECT price FROM shop_log") == [500]
    assert select(tmp_path / DATABASE, "SELECT app FROM django_migrations WHERE app LIKE 'litefs_migrate.%'") == []
