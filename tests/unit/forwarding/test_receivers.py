"""Receivers of request_started and request_finished, with simulated commits. With a cluster: test_request_cycle.py."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.dispatch import Signal
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory
from litefs_django.db.backends.sqlite3.commit_hooks import run_once

from litefs_django.db import current_request
from litefs_django.db.current_request import RequestState, StopReason
from litefs_django.forwarding import receivers
from litefs_django.forwarding.transport import close_resources


class Server:
    """Has its own signals."""

    def __init__(self) -> None:
        self.started = Signal()
        self.finished = Signal()

    def start(self) -> HttpRequest:
        request = RequestFactory().get("/")
        self.started.send(None, environ=request.environ)
        return request

    def run_here(self, request: HttpRequest) -> None:
        with RequestState(request).as_current() as state:
            for name in receivers.have_written(request):
                state.side_effects.add(name)
            state.side_effects.begin_attempt()
            receivers.run_postponed(request, state)

    def forward(self, request: HttpRequest) -> None:
        response = HttpResponse()
        receivers.watch(response, request, may_write=False)
        close_resources(response)
        self.finished.send(None)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    server = Server()
    monkeypatch.setattr(receivers, "request_started", server.started)
    monkeypatch.setattr(receivers, "request_finished", server.finished)
    monkeypatch.setattr(receivers, "_writing", set())
    receivers.track()
    yield server
    receivers._forget_last_response()


def write(rows: list[str], row: str, **arguments: Any) -> None:
    current_request.raise_if_stopped(before_write=True)
    state = current_request.get()
    assert state is not None
    state.has_written = True
    rows.append(row)


def test_receivers_with_the_same_name(site: Server) -> None:
    rows: list[str] = []
    for row in "ab":
        site.started.connect(partial(write, rows, row), weak=False)
    for _ in range(2):
        site.run_here(site.start())
    assert rows == ["a", "b", "a", "b"]


def test_only_the_node_of_the_view_runs_hooks(site: Server) -> None:
    hook = Mock()
    for signal in (site.started, site.finished):
        signal.connect(lambda **arguments: run_once(hook)(), weak=False)
    site.forward(site.start())
    assert not hook.called
    site.run_here(site.start())
    site.finished.send(None)
    assert hook.call_count == 2


def test_a_forwarded_request_does_not_affect_the_next_one(site: Server) -> None:
    rows: list[str] = []
    site.finished.connect(partial(write, rows, "ended"), weak=False)
    site.forward(site.start())
    site.start()
    site.finished.send(None)
    assert rows == ["ended"]


def test_a_receiver_that_needs_a_postponed_one(site: Server) -> None:
    rows: list[str] = []
    site.started.connect(partial(write, rows, "begun"), weak=False)
    site.finished.connect(lambda **arguments: rows.pop(), weak=False)
    for _ in range(2):
        site.forward(site.start())
    site.start()
    with pytest.raises(IndexError):
        site.finished.send(None)


def test_a_receiver_that_is_stopped_after_a_commit(site: Server, caplog: pytest.LogCaptureFixture) -> None:
    """It cannot run again."""

    def write_twice(**arguments: Any) -> None:
        state = current_request.get()
        assert state is not None
        state.has_written = True
        raise state.stop(OperationalError("This is a replica."), StopReason.NODE)

    site.started.connect(write_twice)
    site.run_here(site.start())
    assert "Dropped a later write of" in caplog.text
