"""The watchdog must know for how long any request still waits for a primary that is alive."""

import time
from math import inf
from types import SimpleNamespace

import pytest

from litefs_django.forwarding.wire import slow_responses
from litefs_django.forwarding.wire.slow_responses import Extension


def test_a_short_timeout_does_not_hide_a_longer_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    now = time.monotonic()
    monkeypatch.setattr(Extension, "last_deadline", -inf)
    monkeypatch.setattr(slow_responses, "_get_probe", lambda url: SimpleNamespace(answered_at=now))

    for timeout in (40, 20):
        assert Extension("http://127.0.0.1", None, timeout)(left=0) > 0

    assert Extension.last_deadline == now + 40
