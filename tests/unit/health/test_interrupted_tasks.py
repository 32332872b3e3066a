from __future__ import annotations

from pathlib import Path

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
