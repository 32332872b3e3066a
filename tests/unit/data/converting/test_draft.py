"""The last step of litefs_move on LiteFS. A plain file stands for the mount, and the import is a fake."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management import CommandError
from django.db.utils import ConnectionHandler

from litefs_django.data.converting import draft


@pytest.fixture
def run_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, django_db_blocker: Any) -> Iterator[Mock]:
    handler = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}})
    connection: Any = handler["default"]
    connection.is_on_litefs = True
    call_command = Mock()
    monkeypatch.setattr(draft, "connection", connection)
    monkeypatch.setattr(draft, "site_conf", Mock(read=lambda: Mock(data_path=tmp_path)))
    monkeypatch.setattr(draft, "call_command", call_command)
    with django_db_blocker.unblock(), closing(connection):
        yield call_command


def test_an_empty_database_is_replaced(run_import: Mock) -> None:
    with draft.draft_database():
        pass
    run_import.assert_called_once()


def test_tables_that_appear_during_the_move_are_kept(run_import: Mock, tmp_path: Path) -> None:
    with (
        closing(sqlite3.connect(tmp_path / "db")) as site,
        pytest.raises(CommandError, match="Another process has created tables"),
        draft.draft_database(),
    ):
        site.execute("CREATE TABLE t (x)")
    run_import.assert_not_called()
