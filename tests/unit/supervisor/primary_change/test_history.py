"""Which changes of the primary count as unplanned."""

from unittest.mock import Mock

import pytest

from litefs_django.supervisor.primary_change import history
from litefs_django.supervisor.processes.mount_watch import MountReport


@pytest.mark.parametrize(
    ("events", "reasons"),
    [
        ("a", []),
        ("b a", [""]),
        ("b handoff a", []),
        ("b stops a", []),
        ("b full handoff a", ["full"]),
        ("b handoff a b a", [""]),
        ("b stops c b a", [""]),
        ("b c", []),
    ],
)
def test_unplanned_changes(monkeypatch: pytest.MonkeyPatch, events: str, reasons: list[str]) -> None:
    now = handoff_at = 0.0
    monkeypatch.setattr(history, "time", Mock(monotonic=lambda: now))
    changes = history.PrimaryHistory("a")
    for event in events.split():
        if event == "handoff":
            handoff_at = now
        elif event in ("stops", "full"):
            changes.expect_change("b", "" if event == "stops" else event)
        else:
            for _ in range(2):
                changes.update(MountReport(is_primary=event == "a", primary=event), handoff_at)
                now += 6
    assert [change.reason for change in changes.unplanned] == reasons
    assert all(change.age == 12 for change in changes.unplanned)
