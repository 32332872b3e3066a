from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.on_machine import workers
from litefs_django.deploy.on_machine.machine_files import without_site_variables
from litefs_django.deploy.packing.environment_file import as_shell


@pytest.mark.parametrize(
    ("codes", "pause", "fails"),
    [([127, 127], 0, True), ([1, -9], 20, True), ([0] * 5, 1, True), ([1, 0, 0], 9, False), ([1, 1], 601, False)],
)
def test_exits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, codes: list[int], pause: float, fails: bool) -> None:
    assert layout.EXITING_WORKERS == worker_check._EXITING_WORKERS
    monkeypatch.setattr(layout, "EXITING_WORKERS", tmp_path / "exiting")
    monkeypatch.setattr(worker_check, "_EXITING_WORKERS", tmp_path / "exiting")
    monkeypatch.setattr(worker_check, "_is_started_worker", lambda directory, release: True)
    (tmp_path / "release.json").write_text(json.dumps({"workers": [["work"]]}))
    clock = Mock()
    for module in (workers, worker_check):
        monkeypatch.setattr(module, "time", clock)
    exits = workers.Exits(tmp_path)
    for number, code in enumerate(codes):
        clock.monotonic.return_value = 1000 + number * pause
        exits.record("work", code)
    exits.record("other", 1)
    clock.monotonic.return_value += 119
    assert worker_check.find_faults(tmp_path) == ([f'The worker "work" keeps exiting (code {code}).'] if fails else [])
    clock.monotonic.return_value += 1
    assert worker_check.find_faults(tmp_path) == []


def test_root_follows_no_link_of_the_site(tmp_path: Path) -> None:
    (tmp_path / "other").write_text("{}")
    (tmp_path / "exiting").symlink_to("other")
    assert worker_check.read_exiting_workers(tmp_path / "other", tmp_path) == []
    (fault,) = worker_check.read_exiting_workers(tmp_path / "exiting", tmp_path)
    assert "unreadable" in fault


def test_the_parent_of_the_workers_is_recognized() -> None:
    start = Path(layout.__file__).with_name("templates").joinpath("start").read_text()
    arguments = worker_check._RUNNER.decode().replace("\0", " ").strip()
    assert f'--on-primary "python {arguments}"' in start


def test_a_worker_that_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_check, "_EXITING_WORKERS", tmp_path / "exiting")
    monkeypatch.setattr(worker_check, "_RUNNER", b"no process has these arguments")
    monkeypatch.setattr(worker_check, "_TIMEOUT", 0)
    (tmp_path / "release.json").write_text(json.dumps({"workers": [["work"]]}))
    assert worker_check.find_faults(tmp_path) == ["Only 0 of 1 workers are running."]


def test_variables_of_an_earlier_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "environment").write_text(as_shell({"REMOVED": "it's\nexport KEPT=1"}))
    monkeypatch.setattr(layout, "STARTED", tmp_path)
    monkeypatch.setenv("REMOVED", "1")
    monkeypatch.setenv("KEPT", "1")
    assert without_site_variables().keys() & {"REMOVED", "KEPT"} == {"KEPT"}
