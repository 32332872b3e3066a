"""A database that hangs or fails after the mount has responded. That moment needs a fake."""

import threading
from unittest.mock import Mock

import pytest

from litefs_django.migrating import missing
from litefs_django.migrating.missing import check_migrations


def test_database_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    is_over = threading.Event()
    monkeypatch.setattr(missing, "_TIMEOUT", 0.01)
    monkeypatch.setattr(missing, "_check_database", lambda alias: is_over.wait(60))
    finding, *_ = check_migrations()
    is_over.set()
    assert finding.level == "warning"
    assert finding.message == "Cannot check the migrations of database 'default': no answer within 0.01 s."


def test_migration_that_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(missing, "find_missing_migrations", Mock(side_effect=ImportError("No module x.")))
    finding, *_ = check_migrations()
    assert finding.message.endswith(" 'default': No module x.")
