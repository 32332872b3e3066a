"""Everything that a backup does with its storage, in real time."""

import random
from pathlib import Path

from litefs_django.backup.bucket import PART_SIZE
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.maintenance import delete_expired
from litefs_django.backup.overview import overview, verify
from litefs_django.backup.store import BackupStore
from litefs_django.conf.parse import parse_settings
from litefs_django.diagnosis.backup_checkup import check_backup
from litefs_django.health.status.results import Finding
from tests.unit.backup.simulation import Node
from tests.unit.backup.transactions import Transactions, restored


def check(url: str, **litefs: object) -> list[Finding]:
    """Return what litefs_check finds about this BACKUP."""
    return check_backup(parse_settings({"BACKUP": url, **litefs}, {"default": "db"}), None)


def play(store: BackupStore, directory: Path, *, deletes: bool = True) -> None:
    """A snapshot in parts, a failover that loses a transaction, restores, and the deletion of the first history."""
    disk = Transactions(directory / "first/ltx", page_size=65536)
    disk.commit({number: random.randbytes(65536) for number in range(1, PART_SIZE // 65536 + 3)})
    first = Node(directory / "first", store, disk)
    first.tick()
    assert first.error is None
    states = first.write()
    second = first.replica("second", until=1)
    second.disk.commit({1: bytes(65536)}, size=1)
    states |= second.write()
    second.stop()
    assert second.error is None
    for at, state in states.items():
        assert restored(store, directory / "restored", at) == state
    verify(catalog := Catalog(store), lambda path: None)
    assert ([each.history.name for each in overview(catalog)], catalog.unusable) == (["0", "1"], {})
    if deletes:
        delete_expired(store, keep=0)
        assert [each.history.name for each in overview(Catalog(store))] == ["1"]
    assert restored(store, directory / "restored") == second.state
