"""litefs_export and litefs_import without LiteFS.

tests/mount/commands/test_export.py and test_import.py have the rest.
"""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.core.management.base import OutputWrapper
from django.db import connections
from django.test import override_settings

from litefs_django.data import copying
from litefs_django.data.copying import CopyError, count_rows, find_database
from litefs_django.data.importing import _copy_file
from litefs_django.data.output import command_errors
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.data.replacing import check_room
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.system.formatting import format_size
from tests.unit.data.test_progress import Terminal


def test_a_database_is_found_by_alias_and_by_file_name() -> None:
    assert find_database("default") is connections["default"]
    assert find_database("db.sqlite3") is connections["default"]


def test_progress_shows_the_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    """It takes minutes for a large database."""
    monkeypatch.setattr(copying, "_PAGES_PER_STEP", 1)
    terminal = Terminal()
    with closing(sqlite3.connect(":memory:")) as source, closing(sqlite3.connect(":memory:")) as target:
        source.execute("CREATE TABLE t (x)")
        with InterruptibleProgress(OutputWrapper(terminal), 1) as progress:
            copying.backup(source, target, progress, "Importing")
    shown = [text for text in terminal.getvalue().split("\r") if text.strip()]
    assert shown == ["Importing 50 %", "Committing ...", "Importing 100 %"]


@pytest.mark.parametrize("command", ["litefs_export", "litefs_import"])
def test_an_unknown_database(command: str, tmp_path: Path) -> None:
    with pytest.raises(CommandError) as caught:
        call_command(command, "defualt", str(tmp_path / "file"))
    assert str(caught.value).startswith("'defualt' is not a database on LiteFS. Choose from: default (db.sqlite3), any")


@pytest.mark.parametrize("command", ["litefs_export", "litefs_import"])
def test_without_litefs(command: str, tmp_path: Path) -> None:
    with (
        override_settings(LITEFS={"ENABLED": False}),
        pytest.raises(CommandError, match='LITEFS\\["ENABLED"\\] is False'),
    ):
        call_command(command, "default", str(tmp_path / "file"))


@pytest.mark.parametrize("command", ["litefs_export", "litefs_import"])
def test_invalid_settings(command: str, tmp_path: Path) -> None:
    with override_settings(LITEFS={"MOUNT_PTAH": "/x"}), pytest.raises(CommandError, match="Did you mean 'MOUNT_PATH'"):
        call_command(command, "default", str(tmp_path / "file"))


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (KeyboardInterrupt(), "Interrupted. All is well."),
        (CopyError("No."), "No. All is well."),
        (sqlite3.OperationalError("database is locked"), "database is locked. All is well."),
        (FileNotFoundError(2, "No such file or directory", "/x"), "/x: No such file or directory. All is well."),
        (CommitOutcomeUnknown("It is not known.", "default"), "It is not known."),
    ],
)
def test_command_errors(error: BaseException, said: str) -> None:
    with pytest.raises(CommandError) as caught, command_errors("All is well."):
        raise error
    assert str(caught.value) == said


def test_rows_of_internal_tables_are_not_counted() -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(
            """
            CREATE TABLE one (id INTEGER PRIMARY KEY AUTOINCREMENT);
            INSERT INTO one VALUES (1), (2);
            CREATE TABLE [two "2"] (x);
            CREATE TABLE sqlitely (x);
            CREATE VIEW three AS SELECT * FROM one;
            """
        )
        assert count_rows(connection.cursor()) == {"one": 2, 'two "2"': 0, "sqlitely": 0}


def test_an_import_of_a_link_includes_the_wal_of_its_target(tmp_path: Path) -> None:
    link = tmp_path / "link"
    link.symlink_to("target")
    with closing(sqlite3.connect(tmp_path / "target")) as site:
        site.executescript("CREATE TABLE t (x); PRAGMA journal_mode = WAL; INSERT INTO t VALUES (1);")
        with InterruptibleProgress(OutputWrapper(Terminal()), 0) as progress:
            _copy_file(link, tmp_path / "copy", progress)
    with closing(sqlite3.connect(tmp_path / "copy")) as copy:
        assert count_rows(copy.cursor()) == {"t": 1}


def test_check_room(tmp_path: Path) -> None:
    check_room(tmp_path, 1, "the import")
    with pytest.raises(CopyError, match=r"The disk of .* has .* MB free; the import needs 1,000,000,000,000\.0 MB\."):
        check_room(tmp_path, 10**18, "the import")


@pytest.mark.parametrize(("size", "words"), [(0, "0 bytes"), (99_999, "99,999 bytes"), (1_250_000_000, "1,250.0 MB")])
def test_sizes(size: int, words: str) -> None:
    assert format_size(size) == words
