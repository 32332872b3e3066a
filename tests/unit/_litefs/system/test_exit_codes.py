from __future__ import annotations

import signal

import pytest

from litefs_django._litefs.system.exit_codes import exit_reason


@pytest.mark.parametrize(
    ("code", "reason"),
    [(0, "exit code 0"), (-signal.SIGKILL, "SIGKILL"), (-signal.SIGRTMIN - 1, f"signal {signal.SIGRTMIN + 1}")],
)
def test_exit_reason(code: int, reason: str) -> None:
    assert exit_reason(code) == reason
