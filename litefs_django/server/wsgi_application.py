"""The WSGI application that gunicorn calls in place of the site."""

import select
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

from litefs_django.forwarding import error_pages
from litefs_django.forwarding.error_pages import Abort
from litefs_django.forwarding.wire.upload import Upload
from litefs_django.server.admission import OVERLOAD_TIMEOUT
from litefs_django.server.buffers import BLOCK
from litefs_django.server.guard import LINGER, UPLOAD_TIMEOUT, Guard, record_wait
from litefs_django.server.request_head import WAITED, Head, postpone_start
from litefs_django.server.thread_pool import ThreadPool
from litefs_django.server.ticket import Ticket
from litefs_django.server.wsgi_response import Response

Environ = dict[str, Any]

_WAITED = f"HTTP_{WAITED.upper().replace('-', '_')}"
_START = "HTTP_X_REQUEST_START"
_FIRST_DISCARD = 1024  # bytes in the first read of a refused body


class Application:
    """Receives the body, waits for a slot, runs `site` in one of `threads`, and sends the response.

    A request arrives in one of two ways (wsgi_scheduler.py):

    - It has waited without a thread, and the gate has decided. Its ticket is in `decided`, and the scheduler closes it.
      If it may run, the caller is one of `threads`.
    - It has no ticket yet. The caller's thread receives it and waits, and then borrows one of `threads`.
    """

    def __init__(self, site: Callable[..., Any], guard: Guard, threads: ThreadPool) -> None:
        self.decided: dict[socket.socket, Ticket] = {}
        self._site = site
        self._guard = guard
        self._threads = threads

    def __call__(self, environ: Environ, start_response: Callable[..., Any]) -> Iterable[bytes]:
        connection = environ["gunicorn.socket"]
        stream = environ["wsgi.input"]
        decided = self.decided.pop(connection, None)
        with ExitStack() as stack:
            try:
                if decided is None:
                    ticket = self._receive_and_wait(environ, stack)
                else:
                    ticket = decided
                    self._receive(environ, ticket, stack)
                _apply_decision(environ, ticket)
            except Abort as abort:
                refusal = self._guard.refuse(abort.page, environ.get("HTTP_ACCEPT", ""))
            else:
                thread = None
                if decided is None:
                    thread = self._threads.take()
                    stack.callback(self._threads.give_back, thread)
                response = Response(self._guard.gate, ticket, start_response, thread)
                response.send(self._site, environ)
                # The ticket, the body and the thread are needed until gunicorn closes the response.
                response.cleanup = stack.pop_all()
                return response
        start_response(f"{refusal.status} {refusal.reason}", refusal.headers)
        content = b"" if environ["REQUEST_METHOD"] == "HEAD" else refusal.content
        if _has_body(environ):
            return _send_and_discard(content, stream, connection)
        return [content]

    def _receive_and_wait(self, environ: Environ, stack: ExitStack) -> Ticket:
        """Return the ticket once the gate has decided. Raise Abort if the request cannot wait."""
        path = _path_info(environ)
        has_body = _has_body(environ)
        head = Head(environ["REQUEST_METHOD"], path, has_body, environ.get(_START, ""), environ.get(_WAITED, ""))
        ticket = self._guard.open(head)
        stack.callback(self._guard.gate.close, ticket)
        if has_body:
            environ["gunicorn.socket"].settimeout(UPLOAD_TIMEOUT)
        self._receive(environ, ticket, stack)
        decision = SimpleQueue[bool]()
        self._guard.gate.enqueue(ticket, decision.put)
        decision.get()
        return ticket

    def _receive(self, environ: Environ, ticket: Ticket, stack: ExitStack) -> None:
        """Complete the ticket, and store the whole body. Raise Abort."""
        connection = environ["gunicorn.socket"]
        ticket.is_upgrade = environ.get("HTTP_UPGRADE") not in (None, "h2c")  # some clients offer h2c in each request
        ticket.has_left = partial(_has_left, connection)
        if _has_body(environ):
            upload = self._guard.new_upload(environ["REQUEST_METHOD"], _path_info(environ))
            stack.callback(upload.close)
            _store_body(environ, upload)
            connection.settimeout(None)


def _apply_decision(environ: Environ, ticket: Ticket) -> None:
    """Record the wait. Raise Abort unless the request should run now."""
    environ.pop(_WAITED, None)
    if waited := record_wait(ticket):
        environ[_WAITED] = waited
    if not ticket.may_run:
        raise Abort(error_pages.OVERLOADED)
    # After a long wait, the visitor may have given up.
    is_late = ticket.is_held or ticket.began > ticket.arrived + OVERLOAD_TIMEOUT
    if is_late and ticket.has_left():
        raise Abort(error_pages.NOT_AVAILABLE)


def _path_info(environ: Environ) -> str:
    path: str = environ["PATH_INFO"]
    return path.encode("latin-1").decode(errors="replace")


def _has_body(environ: Environ) -> bool:
    return environ.get("CONTENT_LENGTH", "") not in ("", "0") or "HTTP_TRANSFER_ENCODING" in environ


def _store_body(environ: Environ, upload: Upload) -> None:
    """Replace the request's stream by the whole body."""
    length = int(environ.get("CONTENT_LENGTH") or 0)
    upload.expect(length)
    while data := _read(environ["wsgi.input"]):
        upload.write(data)
    if upload.size < length:
        raise Abort(error_pages.INCOMPLETE)
    if start := environ.get(_START):
        environ[_START] = postpone_start(start, upload.began)
    environ.pop("HTTP_TRANSFER_ENCODING", None)
    environ["wsgi.input"] = upload.finish()
    environ["CONTENT_LENGTH"] = str(upload.size)


def _read(stream: Any) -> bytes:
    try:
        return bytes(stream.read(BLOCK // 2))
    except TimeoutError as error:
        raise Abort(error_pages.TOO_SLOW) from error
    except Exception as error:  # gunicorn has its own exceptions for malformed chunks
        raise Abort(error_pages.INCOMPLETE) from error


def _send_and_discard(content: bytes, stream: Any, connection: socket.socket) -> Iterator[bytes]:
    """After a refusal, read the rest of the body for a moment. A client whose writes fail may not read the response."""
    yield content
    deadline = time.monotonic() + LINGER
    received = 0
    size = _FIRST_DISCARD
    try:
        connection.settimeout(LINGER)
        while data := stream.read(size):
            if time.monotonic() > deadline:
                raise TimeoutError
            # A large read would wait long for a slow client, but gunicorn copies its whole buffer for each small one.
            # So the reads grow with what the client has sent.
            received += len(data)
            size = min(_FIRST_DISCARD + received // 8, BLOCK)
    except Exception:
        # The body is slow, incomplete or malformed. gunicorn would go on reading it.
        with suppress(OSError):  # the visitor has left
            connection.shutdown(socket.SHUT_RDWR)


def _has_left(connection: socket.socket) -> bool:
    poll = select.poll()
    with suppress(ValueError):  # it is closed
        poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))
