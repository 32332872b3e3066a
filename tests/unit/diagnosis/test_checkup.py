"""Findings that need another user or timing. tests/cluster/test_check_command.py covers the others."""

import errno
import os
import threading
from pathlib import Path

import pytest

from litefs_django.conf.parse import parse_settings
from litefs_django.diagnosis import checkup, local_checkup
from litefs_django.diagnosis.local_checkup import LocalState, check_mount, mount_state
from litefs_django.health.disk import formatted_size
from litefs_django.health.facts import Facts
from litefs_django.litefs.mount import LiteFSMount
from litefs_django.system.errors import MountError
from tests.support.messages import NOT_MOUNTED


def test_mount_of_another_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def lag(self: LiteFSMount) -> float:
        raise MountError("no") from PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(local_checkup, "is_mounted", lambda path: True)
    monkeypatch.setattr(LiteFSMount, "lag", lag)
    assert mount_state(tmp_path) == "forbidden"
    settings = parse_settings({"MOUNT_PATH": str(tmp_path)}, {})
    (finding,) = check_mount(settings, LocalState(2, "forbidden"))
    assert (finding.level, finding.message) == ("error", f"User {os.geteuid()} has no access to {tmp_path}.")


def test_mounted_only_for_litefs_run(tmp_path: Path) -> None:
    settings = parse_settings({"MOUNT_PATH": str(tmp_path)}, {})
    (finding,) = check_mount(settings, LocalState(2, "none"))
    assert (finding.level, finding.message) == ("error", f"{NOT_MOUNTED} {tmp_path} for this process.")
    assert "PrivateTmp" in finding.hint


@pytest.mark.parametrize(
    ("size", "expected"), [(0, "0 kB"), (4096, "4 kB"), (34_100_000, "34.1 MB"), (1_234_500_000_000, "1,234.5 GB")]
)
def test_formatted_size(size: int, expected: str) -> None:
    assert formatted_size(size) == expected


@pytest.mark.parametrize("is_running", [False, True])
def test_hanging_data_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_running: bool) -> None:
    """Fakes stand for the node, and for reads of a disk that hangs."""
    has_ended = threading.Event()

    def hang(argument: object) -> None:
        assert has_ended.wait(5), "the command would hang"

    values = {"DATA_PATH": str(tmp_path / "data"), "RUN_PATH": str(tmp_path), "BACKUP": f"file://{tmp_path}/store"}
    settings = parse_settings(values, {})
    monkeypatch.setattr(checkup, "_DISK_TIMEOUT", 0.1, raising=False)
    monkeypatch.setattr(checkup, "check_joining", hang)
    monkeypatch.setattr(checkup, "read_cluster_id", hang)
    monkeypatch.setattr(checkup, "gather_facts", Facts)
    monkeypatch.setattr(checkup, "is_own_litefs", lambda settings: False)
    for name in ("mount_state", "_check_machine", "check_health"):
        monkeypatch.setattr(checkup, name, lambda *arguments: [])
    monkeypatch.setattr(LocalState, "is_running", is_running)
    try:
        findings = list(checkup.check_up(settings))
    finally:
        has_ended.set()
    assert [finding.subject for finding in findings] == (["backup"] if is_running else ["disk", "backup"])
