"""When LiteFS must not be killed. tests/cluster/run/test_failures.py has a real one that hangs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from typing import Any

import pytest

from litefs_django._litefs.supervisor.watches import litefs_deadlock
from litefs_django._litefs.supervisor.watches.litefs_deadlock import DeadlockWatch
from tests.support.local_server import LocalServer
from tests.support.machine import unresponsive_url


@contextmanager
def responding_url() -> Iterator[str]:
    with LocalServer(BaseHTTPRequestHandler) as server:
        yield server.url


@pytest.fixture(autouse=True)
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(litefs_deadlock, "_TIMEOUT", 0.5)


def is_killed(api: AbstractContextManager[str], *blocked_for: float | None) -> bool:
    """`blocked_for` are the seconds for which the mount has been blocked, before and after the request to the API."""
    kills = []
    with api as url:
        now = time.monotonic()
        times = (None if seconds is None else now - seconds for seconds in blocked_for)
        litefs: Any = SimpleNamespace(blocked_since=times.__next__, kill=lambda: kills.append(True))
        DeadlockWatch(url, litefs).check()
    return bool(kills)


def test_neither_the_mount_nor_the_api_responds(logged: list[str]) -> None:
    assert is_killed(unresponsive_url(), 60, 60)
    assert len(logged) == 1


def test_only_the_mount_is_blocked() -> None:
    assert not is_killed(responding_url(), 60, 60)


@pytest.mark.parametrize("blocked_for", [None, 1], ids=["not blocked", "not long enough"])
def test_only_the_api_is_blocked(monkeypatch: pytest.MonkeyPatch, blocked_for: float | None) -> None:
    monkeypatch.setattr(litefs_deadlock, "_TIMEOUT", 30)
    assert not is_killed(unresponsive_url(), blocked_for, blocked_for)


@pytest.mark.parametrize("blocked_for", [None, 0])
def test_the_mount_responds_during_the_request(blocked_for: float | None) -> None:
    """For instance after the whole machine was paused, or if LiteFS has been restarted."""
    assert not is_killed(unresponsive_url(), 60, blocked_for)
