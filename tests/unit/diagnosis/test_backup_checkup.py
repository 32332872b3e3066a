"""Findings about a backup directory that fails. tests/cluster/backup/test_checkup.py covers the others."""

import os
import threading
from pathlib import Path
from typing import Any

import pytest

from litefs_django.backup.store import BackupStore, database_url
from litefs_django.conf.parse import parse_settings
from litefs_django.diagnosis import backup_checkup
from tests.unit.backup.scenario import check
from tests.unit.backup.simulation import Node


def test_inaccessible_directory(tmp_path: Path) -> None:
    """A name that is too long stands for EACCES, which root never gets."""
    (finding,) = check(f"file://{tmp_path}/{'x' * 256}")
    assert finding.level == "error"
    assert finding.message.endswith("is not accessible (File name too long).")


@pytest.mark.parametrize("name", ["", "db"])
def test_hanging_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """A fake `os.stat` stands for an NFS mount that hangs."""
    has_ended = threading.Event()
    real_stat = os.stat

    def stat(path: Any, **options: Any) -> os.stat_result:
        if str(path) == str(tmp_path / name):
            assert threading.current_thread() is not threading.main_thread(), "the command would hang"
            has_ended.wait()
        return real_stat(path, **options)

    monkeypatch.setattr(backup_checkup, "_TIMEOUT", 0.3)
    monkeypatch.setattr(backup_checkup, "_check_access", lambda *arguments, **options: [])
    monkeypatch.setattr(os, "stat", stat)
    try:
        (finding,) = check(f"file://{tmp_path}")
    finally:
        has_ended.set()
    assert finding.level == "error"
    assert finding.message.endswith("did not respond within 0.3 s.")


@pytest.mark.parametrize("name", ["db", "my db"])
def test_backup_of_another_cluster(tmp_path: Path, name: str) -> None:
    url = f"file://{tmp_path}/store"
    node = Node(tmp_path / "node", BackupStore(database_url(url, name)))
    node.disk.change(node.choose)
    node.tick(maintains=False)
    (finding,) = backup_checkup.check_backup(parse_settings({"BACKUP": url}, {"default": name}), "another")
    assert finding.level == "error"
