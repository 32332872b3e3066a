from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from litefs_django._litefs.supervisor import watch
from litefs_django._litefs.supervisor.witness import WitnessSupervisor


def test_a_failing_thread_is_a_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    """The witness is a fake: no thread of a real one keeps failing on demand."""
    monkeypatch.setattr(watch, "failing_loops", lambda: ["The thread alerts has been failing."])
    assert WitnessSupervisor._status(MagicMock(_name="witness"), {}, print)["problem_ids"] == ["node-fault"]
