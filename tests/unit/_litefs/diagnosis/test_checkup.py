"""Findings that need another clock, user or timing. tests/mount/commands/test_check_command.py covers the others."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pytest

from litefs_django._litefs.config.parse import parse_settings
from litefs_django._litefs.databases.mount import LiteFSMount
from litefs_django._litefs.diagnosis import local_checkup
from litefs_django._litefs.diagnosis.checkup import check_clocks
from litefs_django._litefs.diagnosis.local_checkup import LocalState, check_mount, formatted_size, mount_state
from litefs_django._litefs.errors import MountError
from litefs_django._litefs.peers.peers import Peers
from tests.unit._litefs.peers.test_litefs_api import dated, server


@pytest.mark.parametrize(
    ("ahead", "level", "message"),
    [
        (0.0, "ok", "differ by at most "),
        (-0.4, "ok", "differ by at most "),
        (30.5, "warning", "ahead of this machine's"),
        (-30.5, "warning", "behind this machine's"),
    ],
)
def test_clocks(ahead: float, level: str, message: str) -> None:
    """Use a server with another clock in place of LiteFS."""
    with server({"/info": dated(ahead)}) as url:
        (finding,) = check_clocks(Peers({"web2": url}), ["web2"])
    assert finding.level == level
    assert message in finding.message
    difference = re.search(r"web2 is (\d+) to (\d+) s ", finding.message)
    assert (difference is not None) is (level != "ok")
    assert difference is None or int(difference[1]) < 30.5 < int(difference[2])


def test_clock_of_a_node_that_is_down() -> None:
    with server({}) as url:
        pass
    assert list(check_clocks(Peers({"web2": url}), ["web2"])) == []


def test_mount_of_another_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def lag(self: LiteFSMount) -> float:
        raise MountError("no") from PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(local_checkup, "is_mounted", lambda path: True)
    monkeypatch.setattr(LiteFSMount, "lag", lag)
    assert mount_state(tmp_path) == "forbidden"
    settings = parse_settings({"MOUNT_PATH": str(tmp_path)}, {})
    (finding,) = check_mount(settings, LocalState(2, "forbidden", None))
    assert (finding.level, finding.message) == ("error", f"User {os.geteuid()} has no access to {tmp_path}.")


def test_mounted_only_for_litefs_run(tmp_path: Path) -> None:
    settings = parse_settings({"MOUNT_PATH": str(tmp_path)}, {})
    (finding,) = check_mount(settings, LocalState(2, "none", None))
    assert (finding.level, finding.message) == ("error", f"LiteFS is not mounted at {tmp_path} for this process.")
    assert "PrivateTmp" in finding.hint


@pytest.mark.parametrize(
    ("size", "expected"), [(0, "0 kB"), (4096, "4 kB"), (34_100_000, "34.1 MB"), (1_234_500_000_000, "1,234.5 GB")]
)
def test_formatted_size(size: int, expected: str) -> None:
    assert formatted_size(size) == expected
