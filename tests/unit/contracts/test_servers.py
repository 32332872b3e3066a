"""The workers of gunicorn and uvicorn, without our subclasses."""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any
from unittest.mock import Mock, patch

import pytest
import uvicorn
from gunicorn.config import Config
from gunicorn.workers import base, gthread
from uvicorn_worker import UvicornWorker

REQUEST = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"


def page(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    start_response("200 OK", [("Content-Length", "0")])
    return []


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture
def client(listener: socket.socket) -> Iterator[socket.socket]:
    with socket.create_connection(listener.getsockname(), 10) as client:
        yield client


@pytest.fixture
def worker(listener: socket.socket) -> Iterator[Any]:
    application = Mock()
    application.wsgi.return_value = Mock(side_effect=page)
    worker = gthread.ThreadWorker(0, os.getppid(), [listener], application, 30, Config(), Mock())
    worker.load_wsgi()
    with closing(worker.tmp):
        yield worker


@pytest.fixture
def connection(worker: Any, listener: socket.socket, client: socket.socket) -> Iterator[Any]:
    accepted, address = listener.accept()
    with accepted:
        yield gthread.TConn(worker.cfg, accepted, address, listener.getsockname())


def test_the_loop_closes_the_connection_of_a_failed_job(worker: Any, client: socket.socket) -> None:
    def accept(*args: Any) -> None:
        assert [args[-1]] == worker.sockets
        accepted, address = args[-1].accept()
        worker.nr_conns += 1
        worker.enqueue_req(gthread.TConn(worker.cfg, accepted, address, args[-1].getsockname()))
        worker.handle_exit(None, None)

    failed = Future[None]()
    failed.set_exception(ConnectionAbortedError())
    # The base class would take over this process's signals.
    with patch.object(base.Worker, "init_process"):
        worker.init_process()
    assert (worker.ppid, worker.worker_connections) == (os.getppid(), worker.cfg.worker_connections)
    worker.cfg.set("worker_connections", 0)  # the loop must obey the attribute
    worker.tpool = Mock(submit=Mock(return_value=failed))
    worker.accept = accept
    worker.notify = Mock()
    worker.run()
    handle, _ = worker.tpool.submit.call_args.args
    assert handle == worker.handle
    assert client.recv(1) == b""
    assert (worker.nr_conns, worker.alive, worker.notify.called) == (0, False, True)


@pytest.mark.parametrize("stays_open", [False, True])
def test_handle_answers_one_request(worker: Any, connection: Any, client: socket.socket, stays_open: bool) -> None:
    def handle_request(request: Any, connection: Any) -> Any:
        if stays_open:
            request.headers.remove(("CONNECTION", "close"))
        return gthread.ThreadWorker.handle_request(worker, request, connection)

    worker.handle_request = handle_request
    assert vars(connection)["parser"] is None
    assert not connection.cfg.is_ssl
    client.sendall(REQUEST + b"GET /next")
    assert worker.handle(connection) is stays_open
    assert client.recv(1000).startswith(b"HTTP/1.1 200")
    assert worker.wsgi.call_args.args[0]["gunicorn.socket"] is connection.sock
    assert connection.parser.unreader.buf.getvalue() == b"GET /next"


def test_a_stopping_worker_says_when_it_accepts_no_more(worker: Any) -> None:
    with patch.object(base.Worker, "init_process"):
        worker.init_process()
    worker.alive = False
    with patch.object(worker, "set_accept_enabled", wraps=worker.set_accept_enabled) as set_accept_enabled:
        worker.run()
    assert [each.args for each in set_accept_enabled.call_args_list] == [(True,), (False,)]


def test_data_ready_skips_the_wait(connection: Any) -> None:
    assert not connection.wait_for_data(0)
    connection.data_ready = True
    assert connection.wait_for_data(0)


async def test_uvicorn_listens_until_its_shutdown(listener: socket.socket) -> None:
    seen = []

    async def shutdown(server: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
        (listening,) = server.servers
        seen.append((server.config.app, sockets, listening.is_serving()))
        listening.close()

    # A real worker would take over this process's loggers and signals.
    config = uvicorn.Config("", lifespan="off", ws="none", log_config=None, limit_max_requests=0)
    worker = Mock(config=config, wsgi=page, sockets=[listener])
    with patch.object(uvicorn.Server, "shutdown", shutdown):
        await UvicornWorker._serve(worker)
    assert seen == [(worker.wsgi, [listener], True)]
