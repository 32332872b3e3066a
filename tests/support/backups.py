"""A node's backup, and rows to find in it."""

from pathlib import Path
from tempfile import TemporaryDirectory

from litefs_django.backup.status_file import BackupStatus, read
from litefs_django.backup.store import BackupStore
from tests.support.damage import execute
from tests.support.health import findings
from tests.support.node import DATABASE, Node
from tests.support.plain import names_in
from tests.unit.backup.transactions import restored


def backup_status(node: Node, database: str = DATABASE) -> BackupStatus:
    return read(node.run_path).get(database, BackupStatus())


def wait_until_stored(primary: Node, database: str = DATABASE) -> None:
    """Wait until the backup has the last transaction."""
    position = primary.position(database)
    assert position is not None
    primary.wait_for(lambda: backup_status(primary, database).stored == position.txid, "everything is stored")


def add_names(primary: Node, *names: str, database: str = DATABASE, journal: str = "WAL") -> None:
    """Insert each name into the table `t` in its own transaction, with plain SQLite."""
    table = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, name TEXT)"
    inserts = (f"INSERT INTO t (name) VALUES ('{name}')" for name in names)
    execute(primary.database(database), f"PRAGMA journal_mode = {journal}", table, *inserts)


def restored_names(store: BackupStore, at: float | None = None) -> list[str]:
    with TemporaryDirectory() as directory:
        restored(store, Path(directory, "restored"), at)
        return names_in(Path(directory, "restored"))


def backup_finding(node: Node, url: str, **environment: str) -> tuple[str, str, str]:
    """Run litefs_check with this BACKUP. Return the level, message and hint of its finding."""
    node.litefs["BACKUP"] = url
    # Without credentials, the library would look for them on the network.
    node.environment |= {"AWS_ACCESS_KEY_ID": "tests", "AWS_SECRET_ACCESS_KEY": "tests", **environment}
    (found,) = (each for each in findings(node) if each["subject"] == "backup")
    assert found["message"].startswith(f'LITEFS["BACKUP"]: {url}') or found["level"] == "ok"
    return found["level"], found["message"], found["hint"]
