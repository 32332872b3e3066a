"""The locks by which requests and a planned change of the primary see each other."""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest
from django.http import HttpRequest

from litefs_django.db.current_request import RequestState
from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.unfinished_requests import Gate, Kind, RunningRequest, WorkOfProcess

WITHOUT_VIEW = [kind for kind in Kind if kind is not Kind.THREAD]


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Gate]:
    unfinished_requests.create_file(tmp_path)
    with closing(Gate(tmp_path)) as gate:
        yield gate


@pytest.mark.parametrize("kind", WITHOUT_VIEW)
def test_requests_count_until_the_last_one_ends(gate: Gate, tmp_path: Path, kind: Kind) -> None:
    with closing(RunningRequest(tmp_path)) as first:
        first.count_as(kind)
        with closing(RunningRequest(tmp_path)) as second:
            second.count_as(kind)
        assert list(filter(gate.has_running, Kind)) == [kind]
        assert unfinished_requests.has_running(tmp_path, Kind.PARTLY_SAVED) == (kind is Kind.PARTLY_SAVED)
    assert not gate.has_running(kind)


def test_the_gate_holds_back_one_kind_until_it_closes(gate: Gate, tmp_path: Path) -> None:
    with closing(RunningRequest(tmp_path)) as request:
        with closing(Gate(tmp_path)) as other:
            other.hold_back(Kind.WRITE)
            assert list(filter(request.is_held_back, Kind)) == [Kind.WRITE]
            assert not gate.has_running(Kind.WRITE)
        assert not request.is_held_back(Kind.WRITE)


def test_the_gate_lists_all_work_with_its_views(gate: Gate, tmp_path: Path) -> None:
    chance = Random(0)
    started = [(chance.choice(list(Kind)), chance.choice([0, 1, 65535])) for _ in range(100)]
    started += [(kind, None) for kind in WITHOUT_VIEW]
    began = time.monotonic()
    with ExitStack() as stack:
        for kind, view in started:
            stack.enter_context(closing(RunningRequest(tmp_path, view))).count_as(kind)
        found = gate.list_running()
    assert {(work.kind, work.view) for work in found} == set(started)
    assert all(work.start is None or began - 0.001 <= work.start <= time.monotonic() + 0.001 for work in found)
    assert not gate.list_running()


def test_the_gate_holds_back_single_views(gate: Gate, tmp_path: Path) -> None:
    with ExitStack() as stack:
        requests = [stack.enter_context(closing(RunningRequest(tmp_path, view))) for view in (0, 1, 2, 65535)]
        assert not requests[0].is_change_planned()
        gate.hold_back_view(1)
        gate.hold_back_view(65535)
        assert requests[0].is_change_planned()
        assert [request.is_view_held_back() for request in requests] == [False, True, False, True]
        assert not gate.list_running()


def test_a_forked_child_leaves_the_work_of_its_parent_alone(gate: Gate, tmp_path: Path) -> None:
    work = WorkOfProcess()
    end = work.add(tmp_path, Kind.THREAD, 1)
    assert work._locks is not None
    of_parent = os.dup(work._locks._descriptor)
    work.forget()
    end()
    work.add(tmp_path, Kind.RESPONSE, 1)()
    assert [each.kind for each in gate.list_running()] == [Kind.THREAD]
    os.close(of_parent)
    assert not gate.list_running()


def test_a_child_of_a_view_does_not_keep_it_running(gate: Gate, tmp_path: Path) -> None:
    request = RunningRequest(tmp_path)
    request.count_as(Kind.WRITE)
    inherited = os.dup(request._descriptor)  # as fork() does
    request.close()
    assert not gate.has_running(Kind.WRITE)
    os.close(inherited)


def test_a_missing_file(tmp_path: Path) -> None:
    assert not unfinished_requests.has_running(tmp_path, Kind.PARTLY_SAVED)


def test_an_interrupted_end_closes_the_file_once(gate: Gate, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/cluster/test_interrupts.py has real signals."""
    close = os.close

    def close_and_interrupt(descriptor: int) -> None:
        close(descriptor)
        raise SystemExit

    state = RequestState(HttpRequest())
    state.running = RunningRequest(tmp_path)
    state.running.count_as(Kind.WRITE)
    with monkeypatch.context() as patch:
        patch.setattr(os, "close", close_and_interrupt)
        with pytest.raises(SystemExit):
            state.close()
    state.close()
    assert not gate.has_running(Kind.WRITE)
