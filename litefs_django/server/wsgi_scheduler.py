"""Puts the requests of the WSGI worker into their queues, and gives them threads."""

import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple

from django.utils.http import http_date

from litefs_django.forwarding.error_pages import OVERLOADED, Abort, ErrorPage
from litefs_django.forwarding.log import warn_rarely
from litefs_django.server.guard import Guard, RefusalResponse, record_wait
from litefs_django.server.request_head import MAX_PEEK, Head, peek
from litefs_django.server.thread_pool import ThreadPool
from litefs_django.server.ticket import Ticket
from litefs_django.server.wsgi_application import Application
from litefs_django.system.threads import Loop

_SOCKET_BUFFER = 8 << 10  # bytes that a socket takes without waiting
# Seconds, after which gunicorn's own limit for a silent connection begins.
_SILENCE_TIMEOUT = 30.0
_SILENCE_TIMEOUT_AT_STOP = 1.0


class Scheduler(Executor):
    """Takes the place of gunicorn's thread pool, which gets each connection that may have a request.

    A request that has arrived as a whole waits in its queue without a thread. Any other gets a thread to receive it.
    """

    def __init__(self, site: Callable[..., Any], guard: Guard, is_stopping: Callable[[], bool]) -> None:
        self._guard = guard
        self._site_threads = ThreadPool(max_idle=2 * guard.gate.threads)
        self._other_threads = ThreadPool(max_idle=guard.gate.threads)
        self._first_bytes = _FirstBytes(is_stopping)
        self.application = Application(site, guard, self._site_threads)

    def submit(self, handle: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        job = _Job(handle, *args)
        if not job.can_peek():
            self._receive(job)
            return job.result
        is_handled = self._enqueue(job)
        if not is_handled:
            self._first_bytes.wait_for(job.socket, partial(self._enqueue_or_receive, job))
        return job.result

    def _enqueue_or_receive(self, job: _Job) -> None:
        is_handled = self._enqueue(job)
        if not is_handled:
            self._receive(job)

    def _receive(self, job: _Job) -> None:
        """Let gunicorn read the request in a thread. The application then puts it into its queue."""
        try:
            self._other_threads.run(job.run)
        except RuntimeError as error:
            job.fail(error)

    def _enqueue(self, job: _Job) -> bool:
        """Queue or refuse a request that has arrived as a whole. Return False if it needs a thread first."""
        try:
            head = peek(job.socket)
        except EOFError:
            job.close()
            return True
        if head is None:
            return False
        job.connection.data_ready = True  # gunicorn would make four system calls to find that out
        try:
            ticket = self._guard.open(head)
        except Abort as abort:
            return self._refuse(job, head, abort.page)
        self._guard.gate.enqueue(ticket, partial(self._start, job, head, ticket))
        return True

    def _refuse(self, job: _Job, head: Head, page: ErrorPage) -> bool:
        """Send a refusal without blocking. Return False if the application must send it, in a thread."""
        refusal = self._guard.rendered(page, head.accept)
        if refusal is None or len(refusal.content) > _SOCKET_BUFFER:
            return False
        self._guard.count(page)
        job.refuse(head, refusal)
        return True

    def _start(self, job: _Job, head: Head, ticket: Ticket, may_run: bool) -> None:
        """Carry out the gate's decision."""
        if not may_run:
            is_answered = self._refuse(job, head, OVERLOADED)
            if is_answered:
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


class _Silent(NamedTuple):
    since: float
    proceed: Callable[[], None]


class _FirstBytes:
    """Waits for the first bytes of any number of connections, in one thread.

    A busy client connects long before it sends, and Caddy keeps some connections for later.
    """

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        self._is_stopping = is_stopping
        self._poll = select.epoll()
        self._lock = threading.Lock()
        self._silent: dict[int, _Silent] = {}  # by descriptor, oldest first
        Loop("first-bytes", self._wait, 0).start()

    def wait_for(self, connection: socket.socket, proceed: Callable[[], None]) -> None:
        """Call `proceed` once the connection is readable, or has been silent for too long. It must not block."""
        with self._lock:
            self._poll.register(connection, select.EPOLLIN)
            self._silent[connection.fileno()] = _Silent(time.monotonic(), proceed)

    def _wait(self) -> None:
        for descriptor, _ in self._poll.poll(_SILENCE_TIMEOUT_AT_STOP):
            self._proceed(descriptor)
        timeout = _SILENCE_TIMEOUT_AT_STOP if self._is_stopping() else _SILENCE_TIMEOUT
        limit = time.monotonic() - timeout
        with self._lock:
            expired = list(takewhile(lambda descriptor: self._silent[descriptor].since < limit, self._silent))
        for descriptor in expired:
            self._proceed(descriptor)

    def _proceed(self, descriptor: int) -> None:
        self._poll.unregister(descriptor)
        with self._lock:
            silent = self._silent.pop(descriptor)
        silent.proceed()


class _Job:
    """A call of the worker's handle(), which reads one request from a connection and answers it."""

    def __init__(self, handle: Callable[[Any], Any], connection: Any) -> None:
        self.socket: socket.socket = connection.sock
        self.result = Future[Any]()
        self._handle = handle
        self.connection = connection

    def can_peek(self) -> bool:
        """Return True if the socket has the beginning of the request, unencrypted."""
        if self.connection.cfg.is_ssl:
            return False
        # gunicorn may have read the beginning of this request together with the previous one.
        parser = self.connection.parser
        return parser is None or not parser.unreader.buf.getvalue()

    def fail(self, error: RuntimeError) -> None:
        """Let gunicorn close the connection, because no thread can start."""
        self.result.set_exception(error)
        with suppress(Exception):  # a log handler of the site
            warn_rarely("Closing connections: %s. Raise the service's TasksMax.", error)

    def refuse(self, head: Head, refusal: RefusalResponse) -> None:
        """Answer without gunicorn and without a thread, because a refusal must cost far less than a page."""
        lines = [f"HTTP/1.1 {refusal.status} {refusal.reason}", f"Date: {http_date()}", "Connection: close"]
        lines += [f"{name}: {value}" for name, value in refusal.headers]
        response_head = "\r\n".join(lines) + "\r\n\r\n"
        content = b"" if head.method == "HEAD" else refusal.content
        _discard_unread(self.socket)
        with suppress(OSError):  # the visitor has left
            self.socket.send(response_head.encode("latin-1") + content, socket.MSG_DONTWAIT)
        self.close()

    def close(self) -> None:
        """Let gunicorn close the connection at once, as it does after any exception."""
        self.result.set_exception(ConnectionAbortedError())

    def run(self) -> None:
        try:
            result = self._handle(self.connection)
        except BaseException as error:
            self.result.set_exception(error)
            return
        if result is False:
            # The connection is not kept. With this result, gunicorn's main thread would wait for the proxy to close it,
            # and so for a slow visitor.
            _discard_unread(self.connection.sock)
            self.close()
        else:
            self.result.set_result(result)


def _discard_unread(connection: socket.socket) -> None:
    """Empty the socket. Closing it with unread data would reset the connection, and could destroy the response."""
    with suppress(OSError):  # there is none, or the visitor has left
        socket.socket.recv(connection, 2 * MAX_PEEK, socket.MSG_DONTWAIT)  # below TLS
