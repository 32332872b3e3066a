"""One litefs_migrate at a time. The database is a fake; tests/mount/commands/test_migrate.py runs two commands."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.migrating import migrator
from litefs_django.system.file_lock import FileLock, migration_lock_path


def test_no_migration_begins_during_another_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    migrate = Mock(return_value="")
    monkeypatch.setattr(migrator, "_is_primary", lambda database: True)
    monkeypatch.setattr(migrator.Migrator, "_migrate", migrate)
    database = Mock(database_file=Mock(path=Path("db"), settings=Mock(run_path=tmp_path)))
    second = migrator.Migrator(Mock(), {})
    with closing(FileLock(migration_lock_path(tmp_path, "db"))) as first:
        assert first.acquire(timeout=0)
        assert second._migrate_if_primary(database)
        assert not migrate.called
    assert second._migrate_if_primary(database) == ""
    assert migrate.call_count == 1
