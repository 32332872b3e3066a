"""Tables of version 1, as the formats 7 to 10 have written them."""

import errno
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import OperationalError

from litefs_django.backup.store import BackupStore, database_url
from litefs_django.directories import copying, database, primary_tree
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Tree, new_id
from tests.released import frozen
from tests.support.damage import execute
from tests.unit.backup.transactions import restored
from tests.unit.directories.conftest import content_of, write_version_1
from tests.unit.directories.test_file_system import Mount, about, raises_errno

ARCHIVES = [archive for archive in frozen.ARCHIVES if archive.format >= 7 and archive.election == "raft"]


@pytest.fixture
def old(store: Store, tmp_path: Path) -> Iterator[Path]:
    path = write_version_1(tmp_path / "old.sqlite3", store.name)
    with database.plain_file(path):
        yield path


def version(store: Store) -> int:
    return store.query(Tree.tables_version)


def everything(store: Store) -> list[Any]:
    return store.query(lambda tree: list(tree.descendants("")))


@pytest.mark.parametrize("archive", ARCHIVES, ids=str)
@pytest.mark.parametrize("origin", ["node", "backup"])
def test_frozen_data(store: Store, archive: frozen.Archive, origin: str, tmp_path: Path) -> None:
    facts = frozen.thaw(archive, tmp_path / "thawed")
    source = tmp_path / "thawed" / facts.primary / "data/dbs" / database.NAME
    if origin == "backup":
        restored(BackupStore(database_url(f"file://{tmp_path}/thawed/backup", database.NAME)), source / "database")
    elif (source / "wal").exists():
        (source / "wal").rename(source / "database-wal")
    media = Store("media")
    with database.plain_file(source / "database"):
        before = everything(media)
        assert version(media) == (1 if archive.format < 11 else 2)
        assert copying.write_out(media, tmp_path / "out")
        media.sweep()
        assert (version(media), everything(media)) == (database.VERSION, before)
        for path, entry in before:
            if entry.is_file:
                assert content_of(media, path) == (tmp_path / f"out{path}").read_bytes()
            else:
                assert media.full_path(entry.identity) == path


def test_a_directory_stays_open_across_the_migration(store: Store, old: Path) -> None:
    here, other = Mount(store), Mount(store)
    directory = here.look_up("d", here.look_up("ü"))
    inode = here.look_up("a", directory)
    assert b"a\0" in here.files.read_directory(about(directory), 1, 0, 4096)
    assert here.files.get_attributes(about(directory))
    assert version(store) == 1
    other.rename("ü", "moved")
    assert version(store) == database.VERSION
    assert here.look_up("a", directory) == inode
    here.put("b", b"new", parent=directory)
    assert [content_of(store, f"/moved/d/{name}") for name in "ab"] == [b"old", b"new"]


def test_old_tables_return_under_a_running_node(store: Store, old: Path) -> None:
    """As after a restore of an old backup, or the import of an old export."""
    export = old.read_bytes()
    here = Mount(store)
    newer = here.make_directory("newer")
    database.close()
    old.write_bytes(export)
    with raises_errno(errno.ENOENT):
        here.look_up("a", newer)
    with raises_errno(errno.ENOENT):
        here.put("a", b"-", parent=newer)
    here.put("a", b"new", parent=here.look_up("d", here.look_up("ü")))
    assert (version(store), content_of(store, "/ü/d/a")) == (database.VERSION, b"new")


def test_a_replica_reads_old_tables_from_the_primary(store: Store, old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("litefs_django.node.primary", lambda: "node1")
    monkeypatch.setattr(primary_tree, "_call", primary_tree.read_rows)
    tree = primary_tree.PrimaryTree(store.name)
    directory: Any = tree.find("/ü/d")
    assert tree.find(f"{directory.identity}/a") == store.find("/ü/d/a") is not None


def test_another_error_does_not_look_like_a_missing_file(store: Store, tmp_path: Path) -> None:
    execute(tmp_path / database.NAME, "DROP TABLE litefs_entries")
    with database.connected() as connection, connection.cursor() as cursor, pytest.raises(OperationalError):
        Tree(cursor, store.name).find(f"{new_id()}/a")


def test_a_lookup_uses_the_indexes(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    rows = Tree.rows

    def explain(tree: Tree, sql: str, *values: object) -> list[Any]:
        steps.extend(row[-1] for row in rows(tree, f"EXPLAIN QUERY PLAN {sql}", *values))
        return []

    monkeypatch.setattr(Tree, "rows", explain)
    store.find(f"{new_id()}/a")
    store.find(new_id())
    searches = [step.rpartition("(")[2] for step in steps if "litefs_entries" in step]
    assert searches == ["directory=? AND parent=? AND name=?)", *["directory=? AND identity=?)"] * 2]


def test_tables_of_a_later_release_are_not_changed(store: Store, tmp_path: Path) -> None:
    execute(tmp_path / database.NAME, f"PRAGMA user_version = {database.VERSION + 1}")
    with raises_errno(errno.EROFS):
        store.change("make_directory", "/d", 0o755)
