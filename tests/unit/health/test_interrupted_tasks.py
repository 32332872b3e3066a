import os
from pathlib import Path

import pytest

from litefs_django.health import interrupted_tasks
from litefs_django.health.rules import Rule


def test_tasks_are_reported_until_they_are_dismissed(tmp_path: Path) -> None:
    assert interrupted_tasks.problems(tmp_path) == []
    for task_id in ("../1", "2", "2", "3", "4", "5"):
        interrupted_tasks.record(tmp_path, task_id, "bill")
    (problem,) = interrupted_tasks.problems(tmp_path)
    assert problem.rule is Rule.TASK_INTERRUPTED
    listed = "bill (../1), bill (2), bill (3), and 2 more"
    assert problem.message == f"5 tasks were interrupted, and marked as failed: {listed}."
    assert len(interrupted_tasks.dismiss(tmp_path)) == 5
    assert interrupted_tasks.problems(tmp_path) == []


def test_a_power_cut_leaves_a_whole_record_or_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []

    def note_sync(descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path.is_file():
            assert interrupted_tasks.problems(tmp_path) == [], "the task is listed before its name is on the disk"
        synced.append(path.read_text() if path.is_file() else path)

    monkeypatch.setattr(os, "fsync", note_sync)
    interrupted_tasks.record(tmp_path, "1", "bill")
    assert synced == [tmp_path, "bill", tmp_path / interrupted_tasks.DIRECTORY]
