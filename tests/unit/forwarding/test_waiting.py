"""Limits for waiting requests. With real servers: tests/faults/table.py."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from typing import Any

import pytest

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.forwarding import waiting
from litefs_django.forwarding.waiting import Wait
from litefs_django.forwarding.wire import slow_responses
from litefs_django.forwarding.wire.slow_responses import OldPrimaryTimeout
from tests.unit.forwarding.nodes import Site


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Wait]]:
    """Return three requests with a limit of two."""
    monkeypatch.setattr(waiting, "GRACE", 0.01)
    with ExitStack() as stack:
        waits = [Wait(20, limit=2) for _ in range(3)]
        for wait in waits:
            stack.callback(wait.end)
        yield waits


def test_first_requests_keep_waiting(waits: list[Wait]) -> None:
    assert [wait.count_as_waiting() for wait in waits] == [True] * 3, "none has waited longer than GRACE"
    time.sleep(0.02)
    assert [wait.count_as_waiting() for wait in waits] == [True, True, False]
    waits[0].end()
    assert waits[2].count_as_waiting()


def test_no_limit_without_threads(waits: list[Wait]) -> None:
    assert all(wait.count_as_waiting() for wait in waits)
    time.sleep(0.02)
    unlimited = Wait(20, limit=None)
    may_wait = unlimited.count_as_waiting()
    unlimited.end()
    assert may_wait


def test_no_pause_after_the_deadline() -> None:
    """time.sleep() rejects negative numbers."""
    wait = Wait(0.0, limit=None)
    wait.start()
    assert wait.left <= 0
    assert wait.next_pause() == 0


def test_new_requests_skip_unreachable_node(waits: list[Wait]) -> None:
    first, second, _ = waits
    first.unreachable["web2"] = "Connection refused"
    assert first.count_as_waiting()
    first.next_pause()
    assert second.should_skip("web2")
    assert not second.should_skip("web3")
    assert second.count_as_waiting()
    assert not second.should_skip("web2")
    second.stop_counting()
    assert not second.should_skip("web2"), "a waiting request has connected"


def test_former_primary_has_some_time_to_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    has_successor = [True, False, True, True]
    monkeypatch.setattr(node, "has_successor", lambda name: has_successor.pop(0))
    is_over = OldPrimaryTimeout("web2", "http://web2", None, lambda url, identity, since: False, timeout=0.05)
    found = []
    while has_successor:
        found.append(is_over())
        time.sleep(0.06)
    assert found == [False, False, False, True]


def test_a_former_primary_may_finish_while_it_reacts(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    monkeypatch.setattr(node, "has_successor", lambda name: True)
    is_over = OldPrimaryTimeout("web2", "http://web2", None, lambda url, identity, since: now <= 100)
    while not is_over():
        now += 1
    assert now == 100 + slow_responses.OLD_PRIMARY_TIMEOUT


@pytest.mark.parametrize(
    ("litefs", "has_outage", "has_limit"),
    [({}, False, False), ({}, True, True), ({"READS": ["*"]}, False, True), ({"MAX_WAITING_REQUESTS": 3}, False, True)],
)
def test_limit_only_protects_pages_that_this_node_answers(
    site: Site, monkeypatch: pytest.MonkeyPatch, litefs: dict[str, Any], has_outage: bool, has_limit: bool
) -> None:
    site.configure(**litefs)
    settings = site_conf.get_settings()
    monkeypatch.setattr(node, "has_outage", lambda: has_outage)
    assert waiting.find_limit(settings, holds_thread=True) == (settings.max_waiting_requests if has_limit else None)
    assert waiting.find_limit(settings, holds_thread=False) is None
    token = waiting.parking.set(nullcontext)  # as under this package's workers
    try:
        assert waiting.find_limit(settings, holds_thread=True) == litefs.get("MAX_WAITING_REQUESTS")
    finally:
        waiting.parking.reset(token)
