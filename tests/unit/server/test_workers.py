"""Slow visitors, crowds and views that hang, on real workers."""

import asyncio
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from http.client import IncompleteRead
from pathlib import Path

import aiohttp
import pytest

from litefs_django.ipc import overload
from tests.support.applications import web_server
from tests.unit.server.conftest import THREADS, Server, Start
from tests.unit.server.site import PIECE

BODY = os.urandom(3 << 20)
DIGEST = hashlib.sha256(BODY).hexdigest().encode()


def hang(server: Server, path: str, count: int = THREADS) -> None:
    began = server.count("began")
    for _ in range(count):
        server.send(path)
    server.wait_for_events("began", began + count)


def test_slow_uploads_take_no_slot(start: Start) -> None:
    server = start("")
    uploads = [server.send("/digest/", "POST", BODY[: 2 << 20], Content_Length=len(BODY)) for _ in range(3 * THREADS)]
    assert server.response(server.send("/digest/", "POST", BODY, Content_Length=len(BODY))).read() == DIGEST
    assert server.count("began digest") == 1
    server.wait_for(lambda: len(_stored_bodies(server)) == len(uploads), "the bodies are on the disk")
    uploads.pop().close()
    for upload in uploads:
        upload.send(BODY[2 << 20 :])
        assert server.response(upload).read() == DIGEST
    chunked = b"".join(b"%x\r\n%s\r\n" % (len(part), part) for part in (BODY[:9], BODY[9:], b""))
    assert server.response(server.send("/digest/", "POST", chunked, Transfer_Encoding="chunked")).read() == DIGEST
    assert server.count("began digest") == len(uploads) + 2
    server.wait_for(lambda: not _unnamed_files(server) and not _stored_bodies(server), "the files are closed")


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_the_site_runs_in_its_warm_threads(start: Start) -> None:
    server = start("admission.BURST = admission._PERIOD = 600")
    worker = server.worker
    uploads = [server.send("/", "POST", b"x", Content_Length=2) for _ in range(40)]
    server.wait_for(lambda: worker.num_threads() > len(uploads), "each upload has a thread")
    for upload in uploads:
        upload.send(b"x")
    pages = [server.send("/") for _ in range(40)]
    assert len({server.response(each).read() for each in uploads + pages}) <= THREADS + 2


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_the_head_and_a_small_body_arrive_together(start: Start) -> None:
    server = start(
        "import socket, time\n"
        "def send_slowly(self, *args, sendall=socket.socket.sendall):\n"
        "    sendall(self, *args)\n"
        "    time.sleep(0.2)\n"
        "socket.socket.sendall = send_slowly"
    )
    _, _, body = server.send("/").sock.recv(1000).partition(b"\r\n\r\n")
    assert b" False" in body


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_requests_wait_without_a_thread(start: Start) -> None:
    server = start("admission.BURST = 600")
    hang(server, "/wait/a/")
    waiting = [server.send("/wait/a/") for _ in range(100)]
    server.wait_for(lambda: server.worker.num_threads() < 30, "the worker has few threads")
    server.open_gate()
    assert {server.response(each).status for each in waiting} == {200}


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_a_worker_survives_the_limit_on_threads(start: Start) -> None:
    server = start(
        "import threading\n"
        "def start_few(thread, start=threading.Thread.start):\n"
        "    if threading.active_count() > 15: raise RuntimeError('no thread')\n"
        "    start(thread)\n"
        "threading.Thread.start = start_few"
    )
    worker = server.worker
    uploads = [server.send("/", "POST", Content_Length=2) for _ in range(20)]
    server.wait_for(lambda: "Closing connections: no thread" in server.log, "the limit is reached")
    for upload in uploads:
        upload.close()
    server.wait_for(lambda: worker.num_threads() < 15, "the threads have ended")
    assert server.worker == worker


def test_malformed_and_pipelined_requests_keep_no_slot(start: Start) -> None:
    server = start("")
    for _ in range(2 * THREADS):
        assert server.get("/", **{"Bad(name": "a"}).status == 400
    connection = server.send("/", "GET", b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    with connection.sock.makefile("rb") as stream:
        assert stream.read().count(b"HTTP/1.1 200") == 2


@pytest.mark.parametrize("start", ["asgi"], indirect=True)
def test_limits_apply_below_a_forced_script_name(start: Start) -> None:
    server = start("from django.conf import settings\nsettings.FORCE_SCRIPT_NAME = '/shop'")
    hang(server, "/shop/wait/a/")
    assert server.get("/shop/wait/a/").status == 503
    assert server.get("/wait/a/").status == 503  # the proxy has removed the prefix


def test_event_streams_do_not_wait_for_each_other(start: Start) -> None:
    server = start("admission._IDLE_LOAD = -1")
    assert {server.get("/events/?gate").status for _ in range(3 * THREADS)} == {200}


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_an_upgraded_connection_does_not_hang(start: Start) -> None:
    server = start("watchdog.SLOW, watchdog.HUNG = 0.2, 0.1")
    for _ in range(THREADS):
        server.send("/other/socket/", Upgrade="websocket", Connection="upgrade")
    server.wait_for_events("began socket", THREADS)
    hang(server, "/wait/a/", 1)
    server.wait_for(lambda: "1 of GET /wait/" in server.log, "the later request is logged")
    assert "GET /other/" not in server.log


def test_a_worker_that_stops_refuses_what_it_cannot_start(start: Start) -> None:
    """The refusal is due 4 s before the kill, because gunicorn's worker may notice a signal a second late."""
    timeout = "def on_starting(arbiter): arbiter.cfg.set('graceful_timeout', 8)"
    server = start(f"admission.BURST, admission.OVERLOAD_TIMEOUT = 600, 4\n{timeout}")
    hang(server, "/wait/a/")
    waiting = server.send("/wait/a/")
    assert server.get("/").status == 200
    server.process.send_signal(signal.SIGTERM)
    assert server.response(waiting).status == 503


def test_a_log_handler_that_fails_changes_no_status(start: Start) -> None:
    server = start("import logging\nlogging.getLogger('litefs_django.forwarding').addHandler(logging.Handler())")
    assert server.response(server.send("/digest/", "POST", Content_Length=5 << 20)).status == 413


def _stored_bodies(server: Server) -> list[int]:
    """Return the size of each unfinished body."""
    sizes = []
    for path in server.directory.glob("litefs-body-*"):
        with suppress(FileNotFoundError):  # it has just been renamed
            sizes.append(path.stat().st_size)
    return sizes


def _unnamed_files(server: Server) -> list[str]:
    directory, found = f"/proc/{server.worker.pid}/fd", []
    for descriptor in os.listdir(directory):
        try:
            found.append(os.readlink(f"{directory}/{descriptor}"))
        except FileNotFoundError:
            continue
    return [path for path in found if path.startswith(str(server.directory)) and path.endswith("(deleted)")]


@pytest.mark.slow
def test_limits_of_uploads(start: Start) -> None:
    server = start("guard.UPLOAD_TIMEOUT = 1.0\nworker_connections = 20")
    assert server.response(server.send("/digest/", "POST", Content_Length=5 << 20)).status == 413
    large = BODY * 2
    chunked = b"%x\r\n%s\r\n0\r\n\r\n" % (len(large), large)
    assert server.response(server.send("/digest/", "POST", chunked, Transfer_Encoding="chunked")).status == 413
    assert server.response(server.send("/search/", "POST", Content_Length=5 << 20)).status == 413
    assert server.response(server.send("/litefs/liveness", "GET", Content_Length=1)).status == 400
    uploads = [server.send("/digest/", "POST", b"x", Content_Length=2) for _ in range(12)]
    assert server.get("/").status == 200
    assert {server.response(upload).status for upload in uploads} == {408, 503}
    assert server.count("began digest") == 0


# The disk is a fake with room for 12 MB of bodies.
_SMALL_DISK = """
import shutil
from litefs_django.forwarding.wire import upload
def disk_usage(directory):
    used = sum(body.size for body in upload._unfinished_bodies())
    return 0, used, (12 << 20) - used
shutil.disk_usage = disk_usage
upload._SLOW = 0
"""


def test_bodies_that_nobody_wants(start: Start) -> None:
    """A new worker gets the first of these requests, so no earlier one has imported the URLs."""
    server = start(_SMALL_DISK)
    worker = server.worker
    (server.directory / "litefs-body-abandoned.1").write_bytes(b"x")
    worker.kill()
    server.wait_for(lambda: not worker.is_running(), "the worker has ended")
    for method, path in [("POST", "/missing/"), ("GET", "/digest/")]:
        assert server.response(server.send(path, method, Content_Length=len(BODY))).status == 413
    assert not _stored_bodies(server)

    stalled = []
    for count in range(1, 5):
        stalled.append(server.send("/digest/", "POST", BODY[: 2 << 20], Content_Length=len(BODY)))
        server.wait_for(lambda count=count: sum(_stored_bodies(server)) == count * 2 << 20, "the part is stored")
    assert server.response(server.send("/digest/", "POST", BODY, Content_Length=len(BODY))).read() == DIGEST
    stalled[0].send(BODY[2 << 20 :])
    assert server.response(stalled[0]).status == 408
    stalled[-1].send(BODY[2 << 20 :])
    assert server.response(stalled[-1]).read() == DIGEST
    assert server.count("began digest") == 2


@pytest.mark.slow
def test_a_proxy_can_send_the_rest_of_a_refused_upload(start: Start) -> None:
    """If its write failed, it would report a 502 instead of the refusal."""
    server, large = start("guard.LINGER = 60"), BODY * 32
    response = server.response(server.send("/digest/", "POST", large, Content_Length=len(large), Connection="close"))
    assert (response.status, b"too large" in response.read()) == (413, True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("view", ["large", "stream"])
def test_slow_downloads_take_no_slot_and_little_memory(start: Start, view: str) -> None:
    """The view ends, with any read transaction of its stream, before the visitor has read anything."""
    server = start("from litefs_django.server import tuning\ntuning._MANY_DOWNLOADS = 1")
    pieces = 600
    before, downloads = server.worker.memory_info().rss, []
    for count in range(1, THREADS + 3):
        downloads.append(server.get(f"/{view}/{pieces}/"))
        server.wait_for_events(f"ended {view}", count)
    server.wait_for(lambda: server.worker.memory_info().rss < before + 2 * len(PIECE) * pieces, "the memory is free")
    assert len(_unnamed_files(server)) == len(downloads)
    assert downloads[0].read() == PIECE * pieces
    assert server.get(f"/{view}/1000/").read() == PIECE * 1000  # more than its file holds


def test_streams_and_files(start: Start) -> None:
    server = start("guard.DOWNLOAD_TIMEOUT = 2.0")
    endless = server.get(f"/stream/{10**9}/")
    streams = [(server.get(f"/stream/{pieces}/?gate"), pieces) for pieces in [1, 9] * THREADS]
    for stream, pieces in streams:
        assert stream.read(len(PIECE) * pieces) == PIECE * pieces
    server.open_gate()
    assert {stream.read() for stream, _ in streams} == {b"end"}
    server.wait_for_events("ended stream", len(streams) + 1)
    server.wait_for(lambda: not _unnamed_files(server), "the file of the download that has stopped is closed")
    with pytest.raises((IncompleteRead, ConnectionError)):
        endless.read()
    with pytest.raises((IncompleteRead, ConnectionError)):
        server.get("/stream/9/?fail").read()
    assert "LookupError: in the stream" in server.log
    (server.directory / "file").write_bytes(BODY)
    assert server.get("/file/").read() == BODY


def test_range_and_head(start: Start) -> None:
    server = start("")
    (server.directory / "file").write_bytes(BODY)
    for first in (7, len(BODY) - 7):
        response = server.get("/ranges/", Range=f"bytes={first}-")
        assert (response.status, response.read()) == (206, BODY[first:])
        assert response.headers["Content-Range"] == f"bytes {first}-{len(BODY) - 1}/{len(BODY)}"
    heads = [("/file/", 0, 200), ("/large/20/", 0, 200), ("/stream/20/", 0, 200), ("/digest/", 5 << 20, 413)]
    for path, length, status in heads:
        connection = server.send(path, "HEAD", bytes(length), Content_Length=length, Connection="close")
        with connection.sock.makefile("rb") as stream:
            head, _, body = stream.read().partition(b"\r\n\r\n")
        assert (int(head.split()[1]), body) == (status, b""), path


def test_a_client_that_expects_100_continue(start: Start) -> None:
    server = start("")
    upload = server.send("/digest/", "POST", Content_Length=len(BODY), Expect="100-continue")
    with upload.sock.makefile("rb") as stream:
        assert (stream.readline(), stream.readline()) == (b"HTTP/1.1 100 Continue\r\n", b"\r\n")
    upload.send(BODY)
    assert server.response(upload).read() == DIGEST
    assert server.response(server.send("/digest/", "POST", Content_Length=5 << 20, Expect="100-continue")).status == 413


@pytest.mark.parametrize("start", ["asgi"], indirect=True)
def test_websockets_have_no_limits(start: Start) -> None:
    server = start(
        "def post_worker_init(worker):\n"
        "    from tests.support.oracle.site import with_echo\n"
        "    worker.wsgi = with_echo(worker.wsgi)"
    )
    hang(server, "/wait/a/")

    async def echo() -> None:
        async with aiohttp.ClientSession() as session:
            sockets = [await session.ws_connect(f"ws://127.0.0.1:{server.port}/wait/a/") for _ in range(3 * THREADS)]
            for each in sockets:
                await each.send_bytes(PIECE * 3)
                assert await each.receive_bytes() == PIECE * 3
                await each.close()

    asyncio.run(echo())


def test_metrics_count_refusals_and_waiting(start: Start) -> None:
    server = start("")

    def read(name: str) -> float:
        lines = server.get("/counters/").read().decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"litefs_django_{name} "))

    hang(server, "/wait/a/")
    before = read("queue_wait_seconds_sum")
    assert server.get("/wait/a/").status == 503
    assert server.response(server.send("/digest/", "POST", Content_Length=5 << 20)).status == 413
    reasons = ("overloaded", "too_large", "too_slow", "disk_full")
    assert [read(f'refused_requests_total{{reason="{reason}"}}') for reason in reasons] == [1, 1, 0, 0]
    assert read("queue_wait_seconds_sum") >= before + 1


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
@pytest.mark.parametrize(
    ("litefs", "name", "is_probe"),
    [({}, "metrics", False), ({"METRICS": {}}, "metrics", True), ({"ENABLED": False}, "primary", False)],
)
def test_the_sites_own_pages_under_litefs_have_limits(
    start: Start, litefs: dict[str, object], name: str, is_probe: bool
) -> None:
    server = start(f"from django.conf import settings\nsettings.LITEFS |= {litefs}")
    hang(server, f"/litefs/{name}", THREADS + 1 if is_probe else THREADS)
    assert is_probe or server.get(f"/litefs/{name}").status == 503


def test_a_view_that_waits_harms_nobody_else(start: Start) -> None:
    server = start("")
    hang(server, "/wait/a/")
    waiting = [server.send("/wait/a/", Accept="application/json") for _ in range(2)]
    hang(server, "/wait/b/", 1)
    assert server.get("/").status == server.get("/litefs/liveness").status == 200
    for refusal in map(server.response, waiting):
        assert (refusal.status, refusal.headers["Retry-After"]) == (503, "2")
        assert json.loads(refusal.read())["message"].startswith("Nothing was saved")
    server.wait_for(lambda: overload.read(server.directory / "run").refused == 2, "the refusals are reported")
    slowest = next(iter(overload.read(server.directory / "run").seconds_by_view))
    assert slowest == "GET /wait/<name>/ (tests.unit.server.site.wait_for_gate)"
    server.open_gate()
    assert server.get("/wait/a/").status == 200
    assert server.count("began a") == THREADS + 1


def test_a_request_that_has_waited_for_the_start_may_wait_longer(start: Start) -> None:
    began = int(time.time()) - 2
    server = start("")
    ready = int(time.time())
    hang(server, "/wait/a/")
    held = server.send("/wait/a/", X_Request_Start=began)
    assert server.get("/wait/a/", X_Request_Start=ready).status == 503
    server.open_gate()
    assert server.response(held).read() == b"", "the primary would have no time left"


def test_a_forwarded_request_does_not_wait_twice(start: Start) -> None:
    server = start("admission.OVERLOAD_TIMEOUT = guard.OVERLOAD_TIMEOUT = 600\nadmission.BURST = -600")
    hang(server, "/wait/a/")
    first = server.send("/wait/a/")
    assert server.get("/wait/a/", Litefs_Waited=600).status == 503
    server.open_gate()
    assert float(server.response(first).read()) >= 0.3


@pytest.mark.slow
def test_a_view_that_computes_starves_no_other(start: Start) -> None:
    server = start("")
    worker = server.worker
    hang(server, "/compute/", 2)
    before = worker.cpu_times().user
    server.wait_for(lambda: worker.cpu_times().user > before + 0.5, "they compute")
    server.send("/compute/")
    for _ in range(3):
        assert server.get("/stream/1/?gate").status == 200
    assert server.get("/clock/").read() == b"True", "the gate would take each view for one that waits"


def test_a_computation_does_not_delay_pages_that_wait(start: Start) -> None:
    server = start("admission.BURST = 600")
    assert server.get("/background/").status == 200
    hang(server, "/wait/a/")
    hang(server, "/wait/b/")


def test_work_after_the_response(start: Start) -> None:
    """It waits for the gate, and then fails."""
    server = start("")
    assert server.get("/closing/1/").read() == PIECE
    download = server.get("/closing/400/")
    server.open_gate()
    server.wait_for_events("ended closing", 2)
    assert download.read() == PIECE * 400
    server.wait_for(lambda: server.log.count("LookupError: after the response") == 2, "the errors are logged")


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_a_single_thread(start: Start) -> None:
    server = start("watchdog.STUCK, watchdog.HUNG = 0.5, 3\ndef post_fork(_, worker): worker.cfg.set('threads', 1)")
    worker = server.worker
    assert server.get("/stream/1/?gate").status == 200
    assert server.get("/").status == 503
    server.wait_for(lambda: not worker.is_running(), "the worker has ended")


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_a_slow_download_does_not_keep_a_single_thread(start: Start) -> None:
    server = start("admission.BURST = 20\ndef post_fork(_, worker): worker.cfg.set('threads', 1)")
    (server.directory / "file").write_bytes(BODY * 4)
    downloads = [server.get("/file/"), server.get("/ranges/", Range="bytes=0-")]
    assert server.get("/").status == 200
    assert all(download.read() == BODY * 4 for download in downloads)


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_threads(start: Start) -> None:
    server = start("admission.OVERLOAD_TIMEOUT = guard.OVERLOAD_TIMEOUT = 30")
    worker, uploads = server.worker, [server.send("/digest/", "POST", Content_Length=1) for _ in range(40)]
    server.wait_for(lambda: worker.num_threads() > len(uploads), "each connection has a thread")
    for upload in uploads:
        upload.close()
    server.wait_for(lambda: worker.num_threads() < 4 * THREADS, "few threads keep their database connections")
    assert server.get("/").read().endswith(b"False"), "the threads that a view starts would not finish at exit"
    hang(server, "/wait/a/")
    server.send("/wait/a/", X_Request_Start=int(time.time()) - 20).close()
    last = server.send("/wait/a/")
    assert server.get("/").status == 200
    server.process.send_signal(signal.SIGTERM)
    server.open_gate()
    assert server.response(last).status == 200
    assert server.process.wait() == 0
    assert server.count("began a") == THREADS + 1, "the view has run for a visitor who has left"


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_silent_connections_need_no_thread(start: Start) -> None:
    server = start("admission.BURST = 600\nwatchdog.SLOW = 1.5")
    worker = server.worker
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", server.port), 30)) for _ in range(40)]
        hang(server, "/wait/a/")  # these take the threads that exist
        server.wait_for(lambda: "in wait_for_gate" in server.log, "the later requests count as slow")
        assert worker.num_threads() < len(silent)
        for connection in silent:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            with connection.makefile("rb") as response:
                assert response.read().endswith(b"False"), "the site runs in a daemon thread"


@pytest.mark.parametrize("start", ["asgi"], indirect=True)
def test_async_views_need_no_slot(start: Start) -> None:
    server = start("watchdog.STUCK = watchdog.SLOW = watchdog.HUNG = 0")
    polls = [server.send("/poll/") for _ in range(10 * THREADS)]
    server.wait_for_events("began poll", len(polls))
    server.open_gate()
    assert {server.response(poll).status for poll in polls} == {200}


@pytest.mark.slow
def test_a_worker_with_hung_views_is_replaced(start: Start) -> None:
    server = start("watchdog.SLOW, watchdog.HUNG = 0.5, 1.0")
    worker = server.worker
    hang(server, "/wait/a/", THREADS - 1)
    server.wait_for(lambda: "in wait_for_gate" in server.log, "the stack is logged")
    assert server.worker == worker
    visitor = server.send("/wait/a/")
    server.wait_for_events("began a", THREADS)
    visitor.close()
    server.wait_for(lambda: not worker.is_running(), "the worker has ended")
    assert f"Replacing the worker, because requests hang: {THREADS} of GET /wait/<name>/" in server.log
    assert server.worker != worker


@pytest.mark.exhaustive
def test_a_worker_is_replaced_if_endless_loops_keep_it_busy(start: Start) -> None:
    server = start("admission._IDLE_LOAD, watchdog.HUNG = -1, 0.3")
    worker = server.worker
    hang(server, "/compute/", 2)
    before = worker.cpu_times().user
    server.wait_for(lambda: worker.cpu_times().user > before + 0.5, "they hang")
    assert "Replacing" not in server.log, "two may be long reports"
    server.send("/compute/")
    server.wait_for(lambda: not worker.is_running(), "the worker has ended")
    assert "Replacing the worker, because requests that hang keep the CPU busy: " in server.log


@pytest.mark.exhaustive
def test_a_stream_hangs_once_its_visitor_has_left(start: Start) -> None:
    server = start("watchdog.SLOW, watchdog.HUNG = 0.1, 0.5")
    worker, visitors = server.worker, [server.send("/stream/1/?gate") for _ in range(THREADS)]
    responses = [server.response(visitor) for visitor in visitors]
    hang(server, "/wait/a/", 1)
    server.wait_for(lambda: "1 of GET /wait/" in server.log, "the later request is logged")
    assert "GET /stream/" not in server.log
    for response, visitor in zip(responses, visitors, strict=True):
        response.close()
        visitor.close()
    server.wait_for(lambda: not worker.is_running(), "the worker has ended")
    assert "GET /stream/" in server.log


def test_probes_fail_only_if_nothing_is_completed(start: Start) -> None:
    server = start("watchdog.STUCK = 0.5")
    hang(server, "/wait/a/")
    server.send("/wait/a/", "POST")
    assert server.get("/wait/a/").status == 503
    assert server.get("/litefs/liveness").status == 200
    hang(server, "/other/b/", 1)
    server.wait_for(lambda: server.get("/litefs/liveness").status == 503, "the probe fails")
    assert server.get("/litefs/liveness", Accept="application/json").headers.get_content_type() == "text/html"
    server.wait_for(lambda: server.get("/").status == server.get("/litefs/liveness").status, "the probe passes")


def test_the_refusal_is_rendered_before_the_overload(start: Start) -> None:
    server = start("watchdog.Watchdog.start = lambda _: delattr(guard, '_render')")
    hang(server, "/wait/a/")
    first = server.get("/wait/a/").read()
    post = server.send("/wait/a/", "GET", b"a", Content_Length=1, Accept="a/b; c*=unknown''%41")
    assert server.response(post).read() == first


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_probes_pass_while_requests_wait_for_a_live_primary(start: Start) -> None:
    server = start("watchdog.STUCK, watchdog.SLOW, watchdog.Extension.last_deadline = 0.1, 1, float('inf')")
    hang(server, "/wait/a/")
    hang(server, "/other/b/", 1)
    server.wait_for(lambda: "have been running" in server.log, "the requests are logged")
    assert server.get("/litefs/liveness").status == 200


@pytest.mark.parametrize("start", ["wsgi"], indirect=True)
def test_the_switch_interval_is_short_only_beside_long_computations(start: Start) -> None:
    server = start("admission._IDLE_LOAD, watchdog._MEASURED = -1, 0.3")
    usual = float(server.get("/interval/").read())
    assert usual == pytest.approx(0.005)
    hang(server, "/wait/a/", 3)
    server.wait_for(lambda: float(server.get("/interval/").read()) < 0.001, "it is short")
    server.open_gate()
    server.wait_for(lambda: float(server.get("/interval/").read()) == usual, "it is as before")


def test_a_frozen_worker_logs_its_stacks(start: Start) -> None:
    """No thread may run meanwhile: faulthandler can crash on a stack that changes."""
    server = start("")
    worker = server.worker
    hang(server, "/freeze/", 1)
    worker.send_signal(signal.SIGABRT)  # as gunicorn does after its timeout
    server.wait_for(lambda: "in freeze" in server.log, "the stack is logged")


@pytest.mark.slow
@pytest.mark.parametrize("start", ["asgi"], indirect=True)
def test_gunicorn_keeps_a_worker_whose_event_loop_is_slow(start: Start) -> None:
    server = start("timeout = 4")
    assert server.get("/turns/").status == 200


def test_the_time_of_an_upload_is_no_wait(start: Start) -> None:
    """A deployed site refuses a request that has waited for a minute, according to this header."""
    server, began = start(""), int(time.time()) + 1
    upload = server.send("/digest/", "POST", b"a", Content_Length=2, X_Request_Start=began)
    server.wait_for(lambda: time.time() > began + 1, "time has passed")
    upload.send(b"b")
    assert int(server.response(upload).headers["Start"]) > began


@pytest.mark.slow
@pytest.mark.parametrize(("worker", "application"), [("wsgi", "asgi"), ("asgi", "wsgi")])
def test_the_wrong_worker_does_not_start(worker: str, application: str, tmp_path: Path) -> None:
    command = [*web_server(application, f"unix:{tmp_path}/s"), f"--worker-class=litefs_django.server.{worker}.Worker"]
    variables = {"DJANGO_SETTINGS_MODULE": "tests.unit.server.site", "PYTHONPATH": os.pathsep.join(sys.path)}
    result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=60)
    assert f"Use the worker litefs_django.server.{application}.Worker." in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wsgi", "asgi"])
def test_an_old_gunicorn_does_not_start(kind: str, tmp_path: Path) -> None:
    """The version is faked."""
    config = tmp_path / "old.py"
    config.write_text("import gunicorn\ngunicorn.version_info, gunicorn.__version__ = (26, 1, 0), '26.1.0'")
    options = [f"--config={config}", f"--bind=unix:{tmp_path}/s", f"--worker-class=litefs_django.server.{kind}.Worker"]
    command = [sys.executable, "-m", "gunicorn", *options, "never_imported"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.returncode == 1
    (error,) = result.stderr.strip().splitlines()
    assert error.startswith("Error: The workers of litefs_django need gunicorn 27 or later, not 26.1.0. Run: ")
    assert error.endswith('"gunicorn>=27"')
