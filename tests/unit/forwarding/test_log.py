from types import SimpleNamespace

import pytest

from litefs_django.forwarding import log


def test_rare_warnings_are_forgotten(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    monkeypatch.setattr(log, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(log, "_last_logged", {})
    for name in "abab":
        log.warn_rarely("Cannot reach %s", name)
    now = log.REPEAT_AFTER + 1
    log.warn_rarely("Cannot reach %s", "b")
    assert caplog.messages == ["Cannot reach a", "Cannot reach b", "Cannot reach b"]
    assert list(log._last_logged) == ["Cannot reach b"]
