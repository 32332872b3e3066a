"""The HTTP client for WSGI and ASGI, based on http.client. Streams the request and the response.

urllib3 would change the request target ('%e4' to '%E4', a lone '%' to '%25') and so invalidate the signature.
"""

import asyncio
import os
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from asgiref.sync import sync_to_async

from litefs_django.cluster.peers.applications import new_connection, set_tcp_options
from litefs_django.cluster.peers.tunnel_socket import NOT_SENT
from litefs_django.forwarding.wire.http_response import (
    CHECK_INTERVAL,
    Response,
    ResponseBody,
    is_readable,
    wait_for_primary,
)
from litefs_django.forwarding.wire.signing import FINAL, OUTCOME
from litefs_django.forwarding.wire.transport import (
    ConnectionLost,
    NotSent,
    OutgoingRequest,
    PrimaryResponse,
    close_resources,
)
from litefs_django.system import unix_socket
from litefs_django.system.threads import run_in_thread

# Seconds before an unused connection is closed. Servers close theirs after 2 s or more.
MAX_IDLE = 1.0
# The same for the proxy of a node with HTTPS, which keeps connections for minutes. A handshake costs more than a page.
MAX_IDLE_TLS = 60.0
# uWSGI never sends "100 Continue", and closes connections without the `Connection: close` that HTTP/1.1 requires.
IS_UWSGI = "uwsgi" in sys.modules

# Unused connections to one destination. Under ASGI, no thread pool limits their number. After a failover, no request
# closes those to the former primary.
_MAX_UNUSED = 100


class _Pool:
    """Unused open connections. Thread-safe."""

    def __init__(self) -> None:
        self._idle: dict[str, list[tuple[float, HTTPConnection]]] = {}
        self._lock = threading.RLock()

    def take(self, key: str, max_idle: float) -> HTTPConnection | None:
        """Return the connection that was used last. The server may have closed it."""
        with self._lock:
            self._close_older(key, max_idle)
            idle = self._idle[key]
            if not idle:
                return None
            _, connection = idle.pop()
            return connection

    def _close_older(self, key: str, seconds: float) -> None:
        before = time.monotonic() - seconds
        with self._lock:
            idle = self._idle.setdefault(key, [])
            for since, connection in idle.copy():
                if since <= before:
                    idle.remove((since, connection))
                    connection.close()

    def give(self, key: str, connection: HTTPConnection, sent_at: float) -> None:
        """Keep a connection for a later request.

        Its idle time counts from `sent_at`: the server's timer runs already while the network delays its response.
        """
        with self._lock:
            idle = self._idle.setdefault(key, [])
            idle.append((sent_at, connection))
            if len(idle) > _MAX_UNUSED:
                _, oldest = idle.pop(0)
                oldest.close()


def _destination(outgoing: OutgoingRequest) -> str:
    return outgoing.tunnel.address if outgoing.tunnel else outgoing.url


_pool = _Pool()


def _after_fork() -> None:
    # A child process must not use its parent's connections.
    global _pool
    _pool = _Pool()


os.register_at_fork(after_in_child=_after_fork)


def send(outgoing: OutgoingRequest) -> PrimaryResponse:
    """Send the request and return the response. Raise NotSent or ConnectionLost."""
    with _traced(outgoing) as with_trace:
        return _send(with_trace)


async def asend(outgoing: OutgoingRequest) -> PrimaryResponse:
    """Call `send` in the thread that Django keeps for each request. If the task is canceled, the call ends soon."""
    canceled = threading.Event()
    outgoing = replace(outgoing, is_canceled=canceled.is_set)
    response: Future[PrimaryResponse] = Future()
    try:
        await sync_to_async(lambda: response.set_result(send(outgoing)))()
    except asyncio.CancelledError:
        canceled.set()
        # The response may still arrive. Close it then, or its connection would stay open.
        response.add_done_callback(lambda done: close_resources(done.result()))
        raise
    return response.result()


@contextmanager
def _traced(outgoing: OutgoingRequest) -> Iterator[OutgoingRequest]:
    """Record the block as a span, if the site uses OpenTelemetry. Yield the request with the headers of that span.

    The trace then continues on the primary. Unlike Sentry, OpenTelemetry does not instrument http.client.
    """
    if "opentelemetry.sdk.trace" not in sys.modules:
        yield outgoing
        return
    from opentelemetry import propagate, trace

    with trace.get_tracer("litefs_django").start_as_current_span(outgoing.method, kind=trace.SpanKind.CLIENT):
        added: dict[str, str] = {}
        propagate.inject(added)
        replaced = {name.lower() for name in added}
        kept = [(name, value) for name, value in outgoing.headers if name.lower() not in replaced]
        yield replace(outgoing, headers=[*kept, *added.items()])


def _send(outgoing: OutgoingRequest) -> PrimaryResponse:
    connection = _kept_or_new_connection(outgoing)
    with ExitStack() as after_error:
        after_error.callback(connection.close)
        if connection.sock is None:
            _connect(connection, outgoing)
        sock = connection.sock
        sock.settimeout(outgoing.timeout)
        # The response exists before the request is complete, because it also reads "100 Continue".
        response = after_error.enter_context(Response(sock, method=outgoing.method, outgoing=outgoing))
        connection.response_class = lambda *args, **kwargs: response  # type: ignore[assignment]
        sent_at = time.monotonic()
        if outgoing.withholds_body:
            _offer_body(connection, response, outgoing)
        outgoing.on_connected()
        _exchange(connection, response, outgoing)
        if not response.has_arrived:
            sock.settimeout(None)
        after_error.pop_all()
    release = partial(_release, outgoing, connection, response, sent_at)
    if outgoing.tunnel is not None and response.by_name.get(NOT_SENT.lower()) == outgoing.tunnel.token:
        release(False)
        raise NotSent("its relay or its server does not accept connections")
    content: Iterator[bytes]
    if response.has_arrived:
        # Reading a complete body at once frees the connection for the next request, even if this visitor is slow.
        content = iter([response.read()])
        release(True)
    elif response.by_name.get(OUTCOME.lower()) == FINAL:
        content = iter(ResponseBody(sock, response, release).receive_all(outgoing))
    else:
        content = ResponseBody(sock, response, release, outgoing.should_end_stream)
    answer = PrimaryResponse(content, response.status, response.reason, response.received)
    answer.is_early = response.is_early
    return answer


def _kept_or_new_connection(outgoing: OutgoingRequest) -> HTTPConnection:
    max_idle = MAX_IDLE if outgoing.identity is None else MAX_IDLE_TLS
    while not outgoing.needs_new_connection and (connection := _pool.take(_destination(outgoing), max_idle)):
        # An unused connection is readable only if the server has closed it, or has sent unexpected data.
        if not is_readable(connection.sock):
            return connection
        connection.close()
    return HTTPConnection("tunnel") if outgoing.tunnel else new_connection(outgoing.url, outgoing.identity)


def _connect(connection: HTTPConnection, outgoing: OutgoingRequest) -> None:
    connection.timeout = outgoing.connect_timeout
    try:
        if outgoing.tunnel is not None:
            connection.sock = unix_socket.connect(Path(outgoing.tunnel.address), outgoing.connect_timeout)
            return
        # A dead machine does not refuse the connection, and the next primary is elected long before the timeout.
        connecting = run_in_thread(connection.connect)
        while not wait([connecting], CHECK_INTERVAL).done:
            if outgoing.is_gone():
                connecting.add_done_callback(lambda _: connection.close())
                raise NotSent("it is no longer the primary")
        connecting.result()
    except (OSError, RuntimeError) as error:  # RuntimeError: the process has too many threads
        raise NotSent(str(error)) from error
    set_tcp_options(connection.sock)


def _offer_body(connection: HTTPConnection, response: Response, outgoing: OutgoingRequest) -> None:
    """Send the head, and wait for a sign of life. Raise NotSent.

    No view starts without the whole signed body (receiving.py). So until that is sent, the request can go to another
    primary. "100 Continue" itself proves nothing: proxies send it also for a dead server.
    """
    try:
        _send_head(connection, outgoing, ("Expect", "100-continue"))
        response.wait_for_continue()
    except (OSError, HTTPException) as error:
        raise NotSent(str(error) or type(error).__name__) from error


def _exchange(connection: HTTPConnection, response: Response, outgoing: OutgoingRequest) -> None:
    """Send the rest of the request, and read the response's head. Raise NotSent or ConnectionLost."""
    try:
        if not outgoing.withholds_body:
            _send_head(connection, outgoing)
        if not response.is_early:
            _send_body(connection, outgoing)
    except (OSError, HTTPException) as error:
        if isinstance(error, BrokenPipeError | ConnectionResetError | ssl.SSLEOFError):
            # The primary may have responded before it received the whole body.
            with suppress(OSError, HTTPException):
                connection.getresponse()
                return
        raise NotSent(str(error) or type(error).__name__) from error
    try:
        connection.getresponse()
    except (OSError, HTTPException) as error:
        raise ConnectionLost(str(error) or type(error).__name__) from error


def _send_head(connection: HTTPConnection, outgoing: OutgoingRequest, *more: tuple[str, str]) -> None:
    connection.putrequest(outgoing.method, outgoing.target, skip_host=True, skip_accept_encoding=True)
    for name, value in (*outgoing.headers, *more):
        connection.putheader(name, value.encode("latin-1"))
    connection.endheaders()


def _send_body(connection: HTTPConnection, outgoing: OutgoingRequest) -> None:
    sock = connection.sock
    for chunk in outgoing.body.chunks():
        rest = memoryview(chunk)
        while rest:
            if outgoing.is_canceled():
                raise ConnectionAbortedError("the request was canceled")
            sent = wait_for_primary(sock, outgoing, partial(sock.send, rest))
            rest = rest[sent:]


def _release(
    outgoing: OutgoingRequest, connection: HTTPConnection, response: Response, sent_at: float, is_complete: bool
) -> None:
    """Return the connection to the pool after the whole body, if the server keeps it open. Otherwise, close it."""
    response.close()
    if not is_complete or response.will_close or IS_UWSGI:
        connection.close()
        return
    # The class refers to the last response, and so to its request's body.
    del connection.response_class
    _pool.give(_destination(outgoing), connection, sent_at)
