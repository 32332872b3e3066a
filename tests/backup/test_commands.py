"""litefs_restore and litefs_backups, with a backup and no node."""

from __future__ import annotations

import io
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from litefs_django._litefs.backup.store import BackupStore
from litefs_django.management.commands.litefs_restore import parse_moment
from tests.backup.history import PAGE_SIZE, History, in_rollback_mode

NAME = "my db.sqlite3"


@pytest.fixture(autouse=True)
def time_zone() -> Iterator[None]:
    with override_settings(TIME_ZONE="Europe/Berlin"):
        yield


@pytest.fixture
def history(tmp_path: Path) -> History:
    """Five transactions of the last five hours, each in a file of its own."""
    history = History(tmp_path / "node")
    store = BackupStore(f"file://{tmp_path}/store/my%20db.sqlite3")
    history.commit({1: b"\1" * PAGE_SIZE}, at=time.time() - 5 * 3600)
    backup = history.backup(store)
    for number in range(2, 6):
        history.commit({1: bytes([number]) * PAGE_SIZE}, at=time.time() - (6 - number) * 3600)
        backup.store_new()
    return history


def call(tmp_path: Path, *arguments: str) -> str:
    output = io.StringIO()
    call_command(*arguments, "--url", f"file://{tmp_path}/store", stdout=output)
    return output.getvalue()


def restore(tmp_path: Path, *arguments: str) -> bytes:
    target = tmp_path / "restored"
    target.unlink(missing_ok=True)
    output = call(tmp_path, "litefs_restore", NAME, "--output", str(target), *arguments)
    assert str(target) in output
    return target.read_bytes()


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("2025-12-24 17:59:30", "2025-12-24T16:59:30.999999+00:00"),
        ("2025-12-24T17:59", "2025-12-24T16:59:00.999999+00:00"),
        ("2025-07-01 17:59:30.25", "2025-07-01T15:59:30.250000+00:00"),
        ("2025-12-24 17:59:30Z", "2025-12-24T17:59:30.999999+00:00"),
        ("2025-12-24 17:59:30-05:00", "2025-12-24T22:59:30.999999+00:00"),
        (" 2025-12-24 17:59 ", "2025-12-24T16:59:00.999999+00:00"),
    ],
)
def test_times(typed: str, expected: str) -> None:
    assert parse_moment(typed).astimezone(UTC).isoformat() == expected


def test_time_of_today() -> None:
    now = datetime.now(UTC)
    assert timedelta() <= now - parse_moment("00:00") < timedelta(days=1, hours=1)


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("yesterday", "is not a time"),
        ("2025-12-24", "is not a time"),
        ("2025-02-30 12:00", "is not a time"),
        ("25:00", "is not a time"),
        ("2999-01-01 00:00", "is in the future"),
        ("2025-03-30 02:30", "does not exist in Europe/Berlin"),
        ("2025-10-26 02:30", "'2025-10-26 02:30:00+02:00' or '2025-10-26 02:30:00\\+01:00'"),
    ],
)
def test_unclear_times(typed: str, message: str) -> None:
    with pytest.raises(CommandError, match=message.replace("00+02", r"00\+02")):
        parse_moment(typed)


def test_restore(history: History, tmp_path: Path) -> None:
    assert restore(tmp_path) == in_rollback_mode(history.states[4])
    moment = datetime.now(UTC) - timedelta(hours=2.5)
    assert restore(tmp_path, "--at", moment.isoformat(" ")) == in_rollback_mode(history.states[2])


def test_before_the_backup(history: History, tmp_path: Path) -> None:
    """The message contains a moment that works."""
    with pytest.raises(CommandError, match="begins later") as error:
        restore(tmp_path, "--at", "2020-01-01 12:00")
    assert restore(tmp_path, "--at", str(error.value).split("'")[1]) == in_rollback_mode(history.states[0])


@pytest.mark.parametrize("damage", ["missing", "cut off", "foreign", "another byte"])
def test_damaged_file(history: History, tmp_path: Path, damage: str) -> None:
    """The error names the file, and the last moment that can be restored. Earlier moments are not affected."""
    files = sorted((tmp_path / "store/my%20db.sqlite3" / "ltx/0").iterdir())
    file = files[2]  # transaction 4
    content = file.read_bytes()
    match damage:
        case "missing":
            file.unlink()
        case "cut off":
            file.write_bytes(content[:-20])
        case "foreign":
            file.write_bytes(b"<html>Not found</html>")
        case "another byte":
            file.write_bytes(content[:120] + bytes([content[120] ^ 1]) + content[121:])
    with pytest.raises(CommandError) as error:
        restore(tmp_path)
    if damage != "missing":
        assert f"ltx/0/{file.name} in file://" in str(error.value)
        assert "is damaged: " in str(error.value)
    assert not (tmp_path / "restored").exists()
    assert restore(tmp_path, "--at", str(error.value).split("'")[1]) == in_rollback_mode(history.states[2])


def test_damaged_merged_file(history: History, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other files contain the same transactions. A new primary merges them, even if its machine has just started."""
    monotonic, started = time.monotonic, time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() - started)
    history.backup(BackupStore(f"file://{tmp_path}/store/my%20db.sqlite3"))
    (merged,) = (tmp_path / "store/my%20db.sqlite3" / "ltx/3").iterdir()
    merged.write_bytes(b"LTX1")
    assert restore(tmp_path) == in_rollback_mode(history.states[4])


def test_no_backup(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="does not exist"):
        restore(tmp_path)
    with pytest.raises(CommandError, match="does not exist"):
        call(tmp_path, "litefs_backups", NAME)


def test_list(history: History, tmp_path: Path) -> None:
    output = call(tmp_path, "litefs_backups", NAME, "--verify")
    assert output.startswith(f"{NAME}: 20")
    assert "restored as a test" in output
