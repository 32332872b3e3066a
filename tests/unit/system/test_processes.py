import os
import signal
from pathlib import Path

import pytest

from litefs_django.system import processes
from litefs_django.system.processes import exit_reason


@pytest.mark.parametrize(
    ("code", "reason"),
    [(0, "exit code 0"), (-signal.SIGKILL, "SIGKILL"), (-signal.SIGRTMIN - 1, f"signal {signal.SIGRTMIN + 1}")],
)
def test_exit_reason(code: int, reason: str) -> None:
    assert exit_reason(code) == reason


@pytest.mark.parametrize(
    ("limit", "count"),
    [(None, 4), ("max 100000\n", 4), ("800000 100000\n", 4), ("150000 100000\n", 2), ("20000 100000\n", 1)],
)
def test_a_container_s_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str | None, count: int) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1, 2, 3})
    monkeypatch.setattr(processes, "_CPU_LIMIT", tmp_path / "cpu.max")
    if limit is not None:
        (tmp_path / "cpu.max").write_text(limit)
    assert processes.count_processors() == count
