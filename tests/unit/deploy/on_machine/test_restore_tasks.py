"""The check of a restored copy's migrations. tests/unit/management/test_commands.py makes the copies."""

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from django.db import DatabaseError
from django.db.migrations.recorder import MigrationRecorder

from litefs_django.deploy.common.intent import Intent
from litefs_django.deploy.common.kept_copy import DAILY, copy_name
from litefs_django.deploy.on_machine import restore_tasks
from litefs_django.deploy.this_site import here
from litefs_django.system import waiting


def test_damaged_present_data_does_not_stop_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mock stands in for the present database."""
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        copy.execute(
            "CREATE TABLE django_migrations AS SELECT 'shop' AS app, '0001' AS name UNION SELECT 'shop', '0002'"
        )
    monkeypatch.setattr(restore_tasks, "known_migrations", lambda: ["shop.0001"])
    present = Mock(side_effect=[[("shop", "0002")], DatabaseError("database disk image is malformed")])
    monkeypatch.setattr(MigrationRecorder, "applied_migrations", present)
    assert restore_tasks.find_later_migrations("default", tmp_path / "copy") == []
    assert restore_tasks.find_later_migrations("default", tmp_path / "copy") == ["shop.0002"]


@pytest.mark.parametrize(("moment", "earliest"), [("2027-01-01 12:00:00+00:00", 101), (copy_name(DAILY, 1), 100)])
def test_an_import_follows_the_second_of_its_undo(
    moment: str, earliest: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mock stands in for litefs_import. A kept copy has its own undo."""
    clock = Mock(time=Mock(return_value=100), monotonic=lambda: 0)
    clock.sleep = lambda seconds: clock.time.configure_mock(return_value=101)
    imports = []
    monkeypatch.setattr(here, "INTENT", tmp_path / "intent.json")
    here.INTENT.write_text(Intent(target="a", moment=moment, undo_second=100).as_json())
    for module in (restore_tasks, waiting):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(restore_tasks, "call_command", lambda *words, **_: imports.append((words[2], clock.time())))
    restore_tasks.import_restored(["/mount/a", "/mount/b"])
    assert imports == [(here.RESTORED / "a", earliest), (here.RESTORED / "b", earliest)]
