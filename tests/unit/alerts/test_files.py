import json
import os
import time
from dataclasses import replace
from pathlib import Path

import pytest

from litefs_django.alerts.ledger import LedgerFile
from litefs_django.alerts.watch_config import WatchConfig, read_config, write_config
from litefs_django.conf.parse import parse_settings
from tests.support.machine import SECRET, wait_until

ENTRY = {
    "kind": "open",
    "problem": {"message": "b: no answer", "hint": "Start it.", "node": "b", "id": "node-down"},
    "observer": "a",
    "pending": ["URLS[0]"],
    "made_at": -50.0,
    "seen_at": -5.0,
    "serial": 2,
    "returns": 1,
}
FIRST = {"version": 1, "saved_at": 1000.0, "entries": {"node-down b": ENTRY}}


def test_format_has_not_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "time", lambda: 1100.0)
    (path := tmp_path / "alerts.json").write_text(json.dumps(FIRST))
    ledger = LedgerFile(tmp_path).load(7.0)
    path.unlink()
    LedgerFile(tmp_path).save(ledger, 7.0)
    wait_until(path.exists, "it is saved")
    older = ENTRY | {"made_at": -150.0, "seen_at": -105.0}
    assert json.loads(path.read_text()) == FIRST | {"saved_at": 1100.0, "entries": {"node-down b": older}}


@pytest.mark.parametrize("text", ["", "[]", "{}", json.dumps(FIRST | {"version": 2})])
def test_an_unreadable_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "alerts.json").write_text(text)
    assert LedgerFile(tmp_path).load(0.0) == {}


def test_a_read_that_hangs_is_ignored(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "alerts.json")
    assert LedgerFile(tmp_path).load(0.0) == {}
    path.write_bytes(b"")


def test_the_supervisor_gets_the_settings_without_secrets(tmp_path: Path) -> None:
    raw = {"RUN_PATH": tmp_path, "SECRET": SECRET, "ALERTS": {"URLS": [f"json://127.0.0.1/{SECRET}"]}}
    settings = parse_settings(raw, {"default": "db"})
    write_config(settings, ["send"])
    public = replace(settings, secrets=(), alerts=None)
    assert read_config(tmp_path) == WatchConfig(public, ["send"], ["URLS[0]"], None)
    write_config(public, ["send"])
    assert read_config(tmp_path) is None
