"""Databases that the site adds while it runs, and that are in no DATABASES."""

import json
import time
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import pytest

from litefs_django.backup.records import BackupManifest, write_manifest
from litefs_django.backup.store import BackupStore, database_url
from tests.support.backups import add_names, backup_status, restored_names, wait_until_stored
from tests.support.connections import run_python
from tests.support.damage import execute
from tests.support.fixtures import LONG_LEASE, MakeCluster
from tests.support.health import wait_until_healthy
from tests.support.machine import wait_until
from tests.support.node import DATABASE, Node
from tests.support.plain import names_in, select
from tests.support.variants import exhaustive

ODD = "-Müller & Söhne #1 100%25+?[*].db"
RESTORE_COPIES = """
import json, pathlib
from litefs_django.deploy.on_machine import restore_tasks
restore_tasks.here.RESTORED = pathlib.Path({directory!r})
print(json.dumps(restore_tasks.restore_copies({moment!r})))
"""


def wait_for_all(node: Node) -> None:
    for name in node.status()["positions"]:
        wait_until_stored(node, name)


def moment(node: Node) -> str:
    """Return a second in which the backup has all databases as they are now."""
    wait_for_all(node)
    second = int(time.time())
    wait_until(lambda: (backup_status(node).complete_at or 0) > second + 1, "the second has ended")
    return datetime.fromtimestamp(second, UTC).isoformat()


def content(node: Node) -> dict[str, str]:
    files = [path.name.removesuffix("-pos") for path in node.mount.glob("*-pos")]
    return {file: "".join(name for (name,) in node.query("SELECT name FROM t", quote(file))) for file in files}


@pytest.mark.parametrize("url", [exhaustive("file"), "s3"], indirect=True)
def test_all_machines_are_lost(url: str, make_cluster: MakeCluster, tmp_path: Path) -> None:
    first, second = (make_cluster(1, tmp_path / name, election="static", BACKUP=url).primary for name in "12")
    third = make_cluster(2, tmp_path / "3", election="static", tables=False, BACKUP=url)
    BackupStore(database_url(url, "litefs_check-web1")).write_json("files/small", {})
    for folder in ("other.sqlite3", f"staging/{DATABASE}"):
        write_manifest(
            BackupStore(database_url(url, folder)),
            BackupManifest(node="", cluster="", token="", site=["other.sqlite3"]),
        )
    first.start_and_wait()
    for name in (DATABASE, ODD, "gone"):
        add_names(first, "a", database=name)
    add_names(first, "a", database="journal", journal="DELETE")
    execute(first.database("dropped"), "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT)", "DROP TABLE t")
    execute(first.database("empty"), "PRAGMA journal_mode = WAL")
    wait_for_all(first)
    first.database("gone").unlink()
    add_names(first, "b", database="journal", journal="DELETE")
    early = moment(first)
    for name in (DATABASE, ODD):
        table = "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT)"
        execute(first.database(name), table, "INSERT INTO orders VALUES (7)")
    for name in (ODD, "later"):
        add_names(first, "b", database=name)
    wait_for_all(first)
    first.stop()
    listed = [line.partition(": ")[0] for line in second.succeed("litefs_backups", "--verify").splitlines()]
    assert [name for name in listed if name[0] != " "] == [
        DATABASE,
        ODD,
        "dropped",
        "empty",
        "gone",
        "journal",
        "later",
    ]

    second.start("--restore", "2020-01-01 12:00")
    assert (second.wait(), list(second.data.glob("dbs/*"))) == (1, [])
    # The recovery fails halfway, and continues at the next start.
    obstacle = second.data / ".journal-restored.litefs_part"
    obstacle.mkdir()
    second.start("--restore", early)
    assert second.wait() == 1
    assert second.found(f"Restored {ODD}")
    obstacle.rmdir()
    second.start_and_wait("--restore", early)
    assert content(second) == {DATABASE: "a", ODD: "a", "journal": "ab"}
    assert second.found("later is not restored")
    for name in (DATABASE, ODD):
        assert second.query("SELECT seq FROM sqlite_sequence WHERE name = 'orders'", quote(name)) == [[7]]
    add_names(second, "c", database="gone")
    wait_for_all(second)
    second.stop()

    third.start("--restore")
    third.wait_equal(DATABASE, ODD, "journal", "gone", "later")
    assert content(third.replica) == {DATABASE: "a", ODD: "a", "journal": "ab", "gone": "c"}
    wait_for_all(third.primary)
    wait_until_healthy(third.primary)


@pytest.mark.exhaustive
@pytest.mark.parametrize("url", ["file"], indirect=True)
def test_life_of_a_database(url: str, start_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, copy = start_cluster(2, BACKUP=url, LEASE_TTL=LONG_LEASE), tmp_path / "copy"
    old, new = cluster.primary, cluster.replica
    add_names(old, "a", database="acme")
    execute(old.database("acme"), "CREATE TABLE large AS SELECT randomblob(2e6)", "PRAGMA wal_checkpoint")
    execute(old.database("acme"), "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT)")
    wait_for_all(old)
    cluster.promote(new)
    add_names(new, "b", database="acme")
    before = moment(new)
    assert [each["database"] for each in old.report()["backups"]] == [DATABASE, "acme"]
    old.succeed("litefs_export", "acme", str(copy))
    assert names_in(copy) == ["a", "b"]
    copy.unlink()

    execute(new.database("acme"), "INSERT INTO orders VALUES (7)")
    add_names(new, "later")  # otherwise, a restore waits until the primary confirms the moment
    moment(new)
    new.database("acme").unlink()
    wait_for_all(new)
    found = json.loads(run_python(new, RESTORE_COPIES.format(directory=str(tmp_path / "restored"), moment=before)))
    assert found["lines"][-1].startswith("Warning: acme: The database was deleted")
    assert select(tmp_path / "restored" / "acme", "SELECT seq FROM sqlite_sequence WHERE name = 'orders'") == [7]
    assert "acme was deleted at" in old.run_command("litefs_restore", "acme", f"--output={copy}").stdout
    old.succeed("litefs_restore", "acme", f"--output={copy}", f"--at={before}")
    assert select(copy, "SELECT seq FROM sqlite_sequence") == []
    cluster.promote(old)
    old.succeed("litefs_import", "acme", str(copy))
    add_names(old, "c", database="acme")
    wait_for_all(old)
    assert restored_names(BackupStore(database_url(url, "acme"))) == ["a", "b", "c"]
    wait_until_healthy(new)


@pytest.mark.exhaustive
@pytest.mark.parametrize("url", ["file"], indirect=True)
def test_another_cluster_adds_nothing(url: str, start_cluster: MakeCluster, tmp_path: Path) -> None:
    site = start_cluster(1, directory=tmp_path / "site", election="static", BACKUP=url).primary
    wait_for_all(site)
    site.stop()
    other = start_cluster(1, directory=tmp_path / "other", election="static", BACKUP=url).primary
    add_names(other, "a", database="acme")
    other.wait_for(lambda: backup_status(other).needs_decision and backup_status(other, "acme").error, "it refuses")
    assert BackupStore(url).storage.directories("") == [DATABASE]
    assert "has no backup of 'acme'" in other.run_command("litefs_backups").stdout
    assert "acme: this node now writes" in other.succeed("litefs_backups", "--take-over")
    wait_for_all(other)
