"""gunicorn's threaded worker, with queues before the threads that run the site."""

from __future__ import annotations

import resource
import socket
import struct
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import cache, partial
from typing import Any

import gunicorn
from asgiref.sync import iscoroutinefunction
from django.core.exceptions import ImproperlyConfigured
from django.utils.http import http_date
from gunicorn.workers import gthread

from litefs_django.forwarding.error_pages import OVERLOADED, Abort, ErrorPage
from litefs_django.forwarding.log import warn_rarely
from litefs_django.server.first_bytes import FirstBytes
from litefs_django.server.guard import DOWNLOAD_TIMEOUT, Guard, Refusal, record_wait
from litefs_django.server.request_head import MAX_PEEK, Head, peek
from litefs_django.server.reuse import Reuse, Socket, is_offered
from litefs_django.server.thread_pool import ThreadPool
from litefs_django.server.ticket import Ticket
from litefs_django.server.wsgi_application import Application

_SOCKET_BUFFER = 8 << 10  # bytes that a socket takes without waiting
_SIGN_OF_LIFE = 0.05  # seconds between two updates of gunicorn's heartbeat file


class Worker(gthread.ThreadWorker):
    """`--threads` is the number of requests that compute at once."""

    wsgi: Callable[..., Any]
    _next_sign_of_life = 0.0

    def load_wsgi(self) -> None:
        super().load_wsgi()
        if iscoroutinefunction(self.wsgi) or iscoroutinefunction(type(self.wsgi).__call__):
            raise ImproperlyConfigured("The application uses ASGI. Use the worker litefs_django.server.asgi.Worker.")
        if self.cfg.threads == 1:
            self.log.warning("With one thread, a slow view delays all other pages. Use --threads 16.")

    def run(self) -> None:
        guard = Guard(self, self.cfg.threads, self.cfg.worker_connections)
        # gunicorn would leave a long queue in the kernel, where health checks wait, too, and nothing can be refused.
        wanted = guard.max_waiting + 2 * self.cfg.worker_connections
        max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.worker_connections = max(self.cfg.worker_connections, min(wanted, max_files // 2))
        self._gate = guard.gate
        # Earlier versions may send a body after a 204, or leave open connections unanswered while they stop.
        self._reuse = Reuse(may_keep=gunicorn.version_info >= (27,))
        self.tpool = _Scheduler(self.wsgi, guard, FirstBytes(lambda: not self.alive))
        self.wsgi = self.tpool.application
        super().run()

    def is_accepting(self) -> bool:
        return bool(self.alive and self.nr_conns < self.worker_connections)

    def handle(self, connection: Any) -> Any:
        # Before 24, a new connection already has its parser.
        if connection.parser is None or gunicorn.version_info < (24,):
            timeout = struct.pack("ll", int(DOWNLOAD_TIMEOUT), 0)
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
        return super().handle(connection)

    def notify(self) -> None:
        """Limit the updates of the heartbeat file. gunicorn would touch it several times for each request."""
        now = time.monotonic()
        if now >= self._next_sign_of_life:
            self._next_sign_of_life = now + _SIGN_OF_LIFE
            super().notify()

    def accept(self, *args: Any) -> None:
        """Accept many connections at once, with few system calls: each one gives up the GIL.

        Before 24, gunicorn also passes the address. It would wait for the first bytes, and drop the request at a stop.
        """
        listener = args[-1]
        address = _address_of(listener)
        for _ in range(self.cfg.threads):
            try:
                accepted, client = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            connection = Socket(fileno=accepted.detach())
            self.nr_conns += 1
            self.enqueue_req(gthread.TConn(self.cfg, connection, client, address))
            if not self._gate.is_crowded() or not self.is_accepting():
                return  # other workers get their share

    def handle_request(self, request: Any, connection: Any) -> Any:
        # gunicorn 21 would accept a visitor's SCRIPT_NAME, and X_FORWARDED_FOR as X-Forwarded-For.
        if gunicorn.version_info < (22,):
            request.headers = [(name, value) for name, value in request.headers if "_" not in name]
        respond = partial(super().handle_request, request, connection)
        if is_offered(request.headers) and isinstance(connection.sock, Socket):  # TLS replaces the socket
            return self._reuse.answer(connection.sock, request.headers, respond)
        return respond()


def _discard_unread(connection: socket.socket) -> None:
    """Closing a connection with unread data would reset it, and could destroy the response."""
    with suppress(OSError):  # there is none, or the visitor has left
        socket.socket.recv(connection, 2 * MAX_PEEK, socket.MSG_DONTWAIT)  # below TLS


@cache
def _address_of(listener: socket.socket) -> object:
    return listener.getsockname()


class _Scheduler(Executor):
    """Takes the place of gunicorn's thread pool, which gets each connection that may have a request.

    A request that has arrived as a whole waits in its queue without a thread. Any other gets a thread to receive it.
    """

    def __init__(self, site: Callable[..., Any], guard: Guard, first_bytes: FirstBytes) -> None:
        self._guard = guard
        self._site_threads = ThreadPool(max_idle=2 * guard.gate.places)
        self._other_threads = ThreadPool(max_idle=guard.gate.places)
        self._first_bytes = first_bytes
        self.application = Application(site, guard, self._site_threads)

    def submit(self, handle: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        job = _Job(handle, *args)
        if not job.can_peek():
            self._receive(job)
        elif not self._enqueue(job):
            self._first_bytes.wait_for(job.socket, partial(self._enqueue_or_receive, job))
        return job.result

    def _enqueue_or_receive(self, job: _Job) -> None:
        if not self._enqueue(job):
            self._receive(job)

    def _receive(self, job: _Job) -> None:
        try:
            self._other_threads.run(job.run)
        except RuntimeError as error:
            job.fail(error)

    def _enqueue(self, job: _Job) -> bool:
        """Return False if the request needs a thread first."""
        try:
            head = peek(job.socket)
        except EOFError:
            job.close()
            return True
        if head is None:
            return False
        job.skip_waiting()
        try:
            ticket = self._guard.open(head)
        except Abort as abort:
            return self._refuse(job, head, abort.page)
        self._guard.gate.enqueue(ticket, partial(self._start, job, head, ticket))
        return True

    def _refuse(self, job: _Job, head: Head, page: ErrorPage) -> bool:
        """Return False if the application must send the refusal, in a thread."""
        refusal = self._guard.rendered(page, head.accept)
        if refusal is None or len(refusal.content) > _SOCKET_BUFFER:
            return False
        self._guard.count(page)
        job.refuse(head, refusal)
        return True

    def _start(self, job: _Job, head: Head, ticket: Ticket, may_run: bool) -> None:
        if not may_run and self._refuse(job, head, OVERLOADED):
            record_wait(ticket)
            self._guard.gate.close(ticket)
            return
        threads = self._site_threads if may_run else self._other_threads
        self.application.decided[job.socket] = ticket
        try:
            threads.run(job.run, then=partial(self._end, job, ticket))
        except RuntimeError as error:
            del self.application.decided[job.socket]
            self._guard.gate.close(ticket, start_next=False)
            job.fail(error)

    def _end(self, job: _Job, ticket: Ticket) -> None:
        # gunicorn does not call the application for a malformed request.
        if self.application.decided.get(job.socket) is ticket:
            del self.application.decided[job.socket]
        self._guard.gate.close(ticket)


class _Job:
    """A call of the worker's handle(), which reads one request from a connection and answers it."""

    def __init__(self, handle: Callable[[Any], Any], connection: Any) -> None:
        self.socket: socket.socket = connection.sock
        self.result = Future[Any]()
        self._handle = handle
        self._connection = connection

    def can_peek(self) -> bool:
        """Return True if the socket has the beginning of the request, unencrypted."""
        if self._connection.cfg.is_ssl:
            return False
        parser = self._connection.parser
        return parser is None or not parser.unreader.buf.getvalue()

    def skip_waiting(self) -> None:
        """gunicorn would make four system calls to find that the request has arrived."""
        self._connection.data_ready = True

    def fail(self, error: RuntimeError) -> None:
        """Let gunicorn close the connection, because no thread can start."""
        self.result.set_exception(error)
        with suppress(Exception):  # a log handler of the site
            warn_rarely("Closing connections: %s. Raise the service's TasksMax.", error)

    def refuse(self, head: Head, refusal: Refusal) -> None:
        """Answer without gunicorn and without a thread, because a refusal must cost far less than a page."""
        lines = [f"HTTP/1.1 {refusal.status} {refusal.reason}", f"Date: {http_date()}", "Connection: close"]
        lines += [f"{name}: {value}" for name, value in refusal.headers]
        content = b"" if head.method == "HEAD" else refusal.content
        _discard_unread(self.socket)
        with suppress(OSError):  # the visitor has left
            self.socket.send("\r\n".join([*lines, "", ""]).encode("latin-1") + content, socket.MSG_DONTWAIT)
        self.close()

    def close(self) -> None:
        self.result.set_exception(ConnectionAbortedError())  # gunicorn then closes the connection

    def run(self) -> None:
        try:
            result = self._handle(self._connection)
        except BaseException as error:
            self.result.set_exception(error)
            return
        if result is False:
            # gunicorn's main thread would wait for the proxy to close, and so for a slow visitor.
            _discard_unread(self._connection.sock)
            self.close()
        else:
            self.result.set_result(result)
