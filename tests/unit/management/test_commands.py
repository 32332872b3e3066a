"""litefs_restore, litefs_backups and the restore of litefs_deploy, with a backup and no node."""

import io
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from litefs_django.backup.discovery import find_added
from litefs_django.backup.errors import DamagedBackup
from litefs_django.backup.store import BackupStore
from litefs_django.data.moments import format_moment, parse_moment
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.on_machine import copies, restore_tasks
from litefs_django.deploy.this_site import here
from litefs_django.system.formatting import format_size
from tests.unit.backup.conftest import clock, node
from tests.unit.backup.simulation import Clock, Node

__all__ = ["clock", "node"]  # fixtures

NAME = "my db.sqlite3"


@pytest.fixture(autouse=True, params=[True, False], ids=["", "USE_TZ=False"])
def time_zone(request: pytest.FixtureRequest) -> Iterator[None]:
    with override_settings(TIME_ZONE="Europe/Berlin", USE_TZ=request.param):
        yield


@pytest.fixture
def store(tmp_path: Path) -> BackupStore:
    return BackupStore(f"file://{tmp_path}/store/my%20db.sqlite3")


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


def offered(error: pytest.ExceptionInfo[CommandError]) -> dict[str, str]:
    return {side: moment for moment, side in re.findall(r"--at '(.*?)' \((\w+)\)", str(error.value))}


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("2025-12-24 17:59:30", "2025-12-24 16:59:30.999"),
        ("2025-12-24T17:59", "2025-12-24 16:59:00.999"),
        ("20251224T17:59", "2025-12-24 16:59:00.999"),
        ("2025-1-5 9:05", "2025-01-05 08:05:00.999"),
        ("2025-07-01 17:59:30.25", "2025-07-01 15:59:30.250"),
        ("2025-07-01 17:59:30.000", "2025-07-01 15:59:30.000"),
        ("2025-07-01 17:59:30,9999999", "2025-07-01 15:59:30.999"),
        ("2025-12-24 17:59:30Z", "2025-12-24 17:59:30.999"),
        ("2025-12-24 17:59:30 utc", "2025-12-24 17:59:30.999"),
        ("2025-12-24 17:59:30-05:00", "2025-12-24 22:59:30.999"),
        ("2025-12-24 17:59:30 +0530", "2025-12-24 12:29:30.999"),
        ("2025-12-24 17:59:30 CET", "2025-12-24 16:59:30.999"),
        ("2025-10-26 02:30 CEST", "2025-10-26 00:30:00.999"),
        ("2025-10-26 02:30 CET", "2025-10-26 01:30:00.999"),
        (" 2025-12-24 17:59 ", "2025-12-24 16:59:00.999"),
    ],
)
def test_times(typed: str, expected: str) -> None:
    assert parse_moment(typed).isoformat(" ", "milliseconds") == f"{expected}+00:00"


@pytest.mark.parametrize(("typed", "hours"), [("00:00Z", 0), ("00:00:00+14:00", -14), ("0:00 -11", 11)])
def test_time_of_today(typed: str, hours: int) -> None:
    moment = parse_moment(typed).replace(microsecond=0)
    assert (moment.hour, moment.minute) == (hours % 24, 0)
    assert timedelta() <= datetime.now(UTC) - moment < timedelta(days=1)


@pytest.mark.parametrize("zone", ["Europe/Berlin", "UTC", "Asia/Kathmandu", "America/Sao_Paulo", "Europe/London"])
@pytest.mark.parametrize("second", [1761438600, 1761442200, 1766595570])
def test_own_output(zone: str, second: int) -> None:
    with override_settings(TIME_ZONE=zone):
        assert int(parse_moment(format_moment(second)).timestamp()) == second


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        *((each, "is not a time") for each in ("yesterday", "2025-12-24", "2025-02-30 12:00", "25:00", "17.59", "17")),
        *((each, "is not a time") for each in ("20251224", "1766595570", "17:59.5", "", "24.12.2025 17:59", "1:00+99")),
        ("2025-12-24 5:59 PM", "24-hour clock"),
        ("2025-07-01 17:59 CET", "has CEST, not CET"),
        ("2999-01-01 00:00", "is in the future"),
        ("2025-03-30 02:30", "does not exist in Europe/Berlin"),
        ("2025-10-26 02:30", "'2025-10-26 02:30:00+02:00' or '2025-10-26 02:30:00+01:00'"),
    ],
)
def test_unclear_times(typed: str, message: str) -> None:
    with pytest.raises(CommandError, match=re.escape(message)):
        parse_moment(typed)


def test_restore(node: Node, tmp_path: Path) -> None:
    states = node.write(3)
    assert restore(tmp_path) == node.state
    assert restore(tmp_path, "--at", format_moment(min(states))) == states[min(states)]


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm", "-journal"])
def test_file_beside_the_output(node: Node, tmp_path: Path, suffix: str) -> None:
    (tmp_path / f"new{suffix}").write_text("old")
    with pytest.raises(CommandError, match=f"new{suffix} exists"):
        call(tmp_path, "litefs_restore", NAME, "--output", str(tmp_path / "new"))
    assert [path.read_text() for path in tmp_path.glob("*new*")] == ["old"]


def test_before_the_backup(node: Node, tmp_path: Path) -> None:
    with pytest.raises(CommandError) as error:
        restore(tmp_path, "--at", "2020-01-01 12:00")
    assert offered(error).keys() == {"after"}
    assert restore(tmp_path, "--at", offered(error)["after"]) == node.state


@pytest.mark.parametrize("is_missing", [True, False])
def test_damaged_file(node: Node, tmp_path: Path, is_missing: bool) -> None:
    """The error names the nearest moments, and litefs_backups the gap."""
    states = list(node.write(5).items())
    node.wait(30)
    node.stop()
    file = sorted((tmp_path / "store/my%20db.sqlite3/ltx/0").iterdir())[1]
    file.unlink() if is_missing else file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(
        CommandError, match="lacks transactions" if is_missing else f"{file.name} in .* is damaged"
    ) as error:
        restore(tmp_path, "--at", format_moment(states[3][0]))
    assert not (tmp_path / "restored").exists()
    assert restore(tmp_path, "--at", offered(error)["before"]) == states[0][1]
    assert restore(tmp_path, "--at", offered(error)["after"]) == states[4][1]
    output = io.StringIO()
    try:
        call_command("litefs_backups", NAME, "--verify", url=f"file://{tmp_path}/store", stdout=output)
    except CommandError as failure:
        output.write(str(failure))
    assert f"nothing between {format_moment(states[0][0])} and {format_moment(states[4][0])}" in output.getvalue()
    assert ("The backup contains damaged files." in output.getvalue()) is not is_missing


@pytest.mark.parametrize("level", [0, 9])
def test_newest_state_is_lost(node: Node, tmp_path: Path, level: int) -> None:
    node.write(2)
    node.stop()
    max((tmp_path / f"store/my%20db.sqlite3/ltx/{level}").iterdir()).unlink()
    with pytest.raises(CommandError):
        call(tmp_path, "litefs_backups", NAME)


def test_histories(node: Node, tmp_path: Path, clock: Clock) -> None:
    last = max(node.write(3))
    second = node.replica("second", until=node.disk.last - 2)
    second.write(2)
    lines = call(tmp_path, "litefs_backups", NAME, "--verify").splitlines()
    assert lines[0].startswith(f"{NAME}: 20")
    assert lines[1].startswith("  history 0 (left behind): ")
    assert lines[1].endswith(format_moment(last))
    assert lines[2].startswith("  history 1 (current): ")
    assert "restored as a test" in lines[3]
    assert (restore(tmp_path), restore(tmp_path, "--history", "0")) == (second.state, node.state)
    output = call(tmp_path, "litefs_restore", NAME, "--at", format_moment(last), "--output", str(tmp_path / "old"))
    assert "the newest in history 0" in output
    with pytest.raises(CommandError, match="has no history '7'"):
        restore(tmp_path, "--history", "7")


def test_an_added_database_without_its_manifest(node: Node, tmp_path: Path) -> None:
    node.write(1)
    node.stop()
    assert find_added(f"file://{tmp_path}/store", ["of another site"]) == []
    (tmp_path / "store/my%20db.sqlite3/litefs_django.json").unlink()
    assert find_added(f"file://{tmp_path}/store", ["db.sqlite3"]) == [NAME]


def test_no_backup(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="does not exist"):
        restore(tmp_path)
    with pytest.raises(CommandError, match="does not exist"):
        call(tmp_path, "litefs_backups", NAME)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine of litefs_deploy. Its settings and its present migrations are fakes."""
    settings = SimpleNamespace(backup=f"file://{tmp_path}/store", mount_path=Path("/litefs"), data_path=tmp_path)
    monkeypatch.setattr("litefs_django.conf.site_conf.read", lambda: settings)
    monkeypatch.setattr(here, "RESTORED", tmp_path / "copies")
    monkeypatch.setattr(copies, "names", lambda: {"default": NAME})
    monkeypatch.setattr(restore_tasks, "find_later_migrations", lambda alias, copy: [])


@pytest.mark.usefixtures("machine")
def test_a_deploy_names_its_own_command(node: Node, tmp_path: Path) -> None:
    with pytest.raises(DeployError, match=r"^litefs_deploy restore 'noon' is not a time .* Nothing was changed\.$"):
        restore_tasks.restore_copies("noon")
    with pytest.raises(DeployError) as error:
        restore_tasks.restore_copies("2020-01-01 12:00")
    (moment,) = re.findall(r"litefs_deploy restore '(.*)' \(after\)\. Nothing was changed\.$", str(error.value))
    found = restore_tasks.restore_copies(moment)
    printed = call(tmp_path, "litefs_restore", NAME, "--at", moment, "--output", str(tmp_path / "new"))
    assert found["files"] == [f"/litefs/{NAME}"]
    assert found["lines"] == [printed.splitlines()[0].removeprefix(f"{tmp_path / 'new'}: ")]
    assert (tmp_path / "copies" / NAME).read_bytes() == node.state
    assert format_size(len(node.state)) in printed


@pytest.mark.usefixtures("machine")
def test_a_deploy_restores_an_added_database_that_is_named_like_an_alias(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ids are left out, because the simulated database has only pages, and no tables."""
    monkeypatch.setattr(restore_tasks, "_carry_over_if_deleted", lambda url, copy: "")
    added = Node(tmp_path / "added", BackupStore(f"file://{tmp_path}/store/default"))
    moment = format_moment(max(added.write(2)))
    node.stop()
    added.stop()
    monkeypatch.setattr("litefs_django.backup.discovery.find_added", lambda url, configured: ["default"])
    restore_tasks.restore_copies(moment)
    assert (tmp_path / "copies/default").read_bytes() == added.state != node.state


@pytest.mark.usefixtures("machine")
def test_a_deploy_skips_only_an_added_database_that_the_backup_lacks(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mock stands in for the damage and the full disk."""
    moment = format_moment(max(node.write(2)))
    node.stop()
    monkeypatch.setattr("litefs_django.backup.discovery.find_added", lambda url, configured: ["acme"])
    assert "Warning: acme stays as it is." in str(restore_tasks.restore_copies(moment)["lines"])
    monkeypatch.setattr(restore_tasks, "_restore", Mock(side_effect=["restored", DamagedBackup("It is damaged")]))
    assert "Warning: acme stays as it is." in str(restore_tasks.restore_copies(moment)["lines"])
    monkeypatch.setattr(restore_tasks, "_restore", Mock(side_effect=["restored", OSError("The disk is full")]))
    with pytest.raises(DeployError, match=r"The disk is full\. Nothing was changed"):
        restore_tasks.restore_copies(moment)
