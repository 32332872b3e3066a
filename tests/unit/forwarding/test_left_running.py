"""What a view leaves running counts until its end, for a planned change of the primary."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
from django.core.signals import request_finished
from django.http import FileResponse, HttpResponse, StreamingHttpResponse
from django.urls import path
from django.urls.converters import IntConverter

from litefs_django.forwarding.running import left_running, receivers
from litefs_django.forwarding.url_search import import_urls
from litefs_django.ipc import unfinished_requests
from litefs_django.ipc.unfinished_requests import Gate, Kind, number_view
from tests.support.machine import wait_until

ORIGIN = ("POST", "/nowhere/")
VIEW = number_view("POST /nowhere/")


@pytest.fixture
def gate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    unfinished_requests.create_file(tmp_path)
    monkeypatch.setattr(left_running, "site_conf", Mock(get_settings=lambda: Mock(run_path=tmp_path)))
    # A response that closes would also close the connections of other tests.
    monkeypatch.setattr(request_finished, "receivers", [])
    monkeypatch.setattr(request_finished, "_live_receivers", request_finished._live_receivers)  # restores it later
    receivers._replace_receivers(request_finished, receivers._finish)
    left_running.track_threads()
    with closing(Gate(tmp_path)) as gate:
        yield gate


def running(gate: Gate) -> set[tuple[Kind, int | None]]:
    return {(work.kind, work.view) for work in gate.list_running()}


def in_view(function: Callable[[], object]) -> None:
    context = Context()
    context.run(left_running.note_view, *ORIGIN)
    context.run(function)


def start_thread(work: Callable[[], object], *, daemon: bool = False) -> None:
    threading.Thread(target=work, daemon=daemon).start()


def start_through_thread(work: Callable[[], object]) -> None:
    parent = threading.Thread(target=start_thread, args=[work], daemon=False)
    parent.start()
    parent.join()


def start_timer(work: Callable[[], object]) -> None:
    timer = threading.Timer(0, work)
    timer.daemon = False
    timer.start()


@pytest.mark.parametrize("start", [start_thread, start_through_thread, start_timer, None])
def test_a_thread_counts_until_it_ends(gate: Gate, start: Callable[..., object] | None) -> None:
    """The idle thread of a pool does not count."""
    end = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            in_view(partial(start or pool.submit, lambda: end.wait()))
            assert running(gate) == {(Kind.THREAD, VIEW)}
        finally:
            end.set()
        wait_until(lambda: not running(gate), "nothing counts")


def test_many_calls_need_one_descriptor(gate: Gate) -> None:
    end = threading.Event()
    before = psutil.Process().num_fds()
    with ThreadPoolExecutor(1) as pool:
        try:
            in_view(lambda: [pool.submit(lambda: end.wait()) for _ in range(2000)])
            assert psutil.Process().num_fds() < before + 100
            assert len(gate.list_running()) < 1000
        finally:
            end.set()
    assert not running(gate)


class Querying(IntConverter):
    def to_python(self, value: str) -> int:
        raise AssertionError("A converter may query the database, which is forbidden in an event loop.")


urlpatterns = [path("orders/<int:number>/", HttpResponse)]


def test_the_view_is_found_without_the_code_of_the_site(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.ROOT_URLCONF = __name__
    import_urls()
    monkeypatch.setitem(urlpatterns[0].pattern.converters, "number", Querying())
    assert left_running.find_view("GET", "/orders/1/") == left_running.find_view("GET", "/orders/2/")
    assert left_running.find_view("GET", "/orders/1/") != left_running.find_view("POST", "/orders/1/")
    assert left_running.find_view("GET", "/unknown/1/") != left_running.find_view("GET", "/unknown/2/")


def test_threads_that_do_not_count(gate: Gate) -> None:
    end = threading.Event()
    try:
        in_view(partial(start_thread, lambda: end.wait(), daemon=True))
        Context().run(start_thread, lambda: end.wait())
        assert not running(gate)
    finally:
        end.set()


def test_a_thread_that_cannot_start(gate: Gate) -> None:
    thread = threading.Thread(target=lambda: None, daemon=False)
    in_view(thread.start)
    thread.join()
    with pytest.raises(RuntimeError):
        in_view(thread.start)
    assert not running(gate)


def test_a_stream_counts_until_it_is_closed_or_dropped(gate: Gate) -> None:
    for is_closed, kind in ((True, Kind.RESPONSE), (False, Kind.FORM_STREAM)):
        response = StreamingHttpResponse(iter([b""]))
        in_view(partial(left_running.count_response, response, is_write=kind is Kind.FORM_STREAM))
        assert running(gate) == {(kind, VIEW)}
        if is_closed:
            response.close()
        else:
            del response
        assert not running(gate)


def test_other_responses_count_only_for_a_receiver_of_request_finished(gate: Gate) -> None:
    responses = [HttpResponse(), FileResponse(BytesIO())]
    for response in responses:
        in_view(partial(left_running.count_response, response, is_write=False))
    assert not running(gate)

    seen = []

    def finish(**kwargs: object) -> None:
        seen.append(running(gate))

    request_finished.connect(finish)
    in_view(partial(left_running.count_response, responses[0], is_write=True))
    Context().run(responses[0].close)
    request_finished.disconnect(finish)
    assert (seen, running(gate)) == ([{(Kind.RESPONSE, VIEW)}], set())
