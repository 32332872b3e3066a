"""Regular requests to a node's URL. They reuse connections, because a TLS handshake costs more than a request."""

import socket
import time
from collections import deque
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import NamedTuple

from litefs_django.cluster.peers.applications import new_connection
from litefs_django.system import host_names
from litefs_django.system.mutual_tls import Identity

# A deployed Caddy sends this header. Elsewhere, an open connection may always lead to the same worker.
MAY_KEEP = "Litefs-Django-May-Keep"

_LIFETIME = 60.0  # seconds until a connection is replaced, because a node's name can get another address
_MAX_CONTENT = 1 << 20  # bytes


class Answer(NamedTuple):
    status: int
    headers: HTTPMessage
    content: bytes


class RepeatedChecks:
    """Requests the health checks of one node. Thread-safe.

    With `should_check_port`, a request also fails if the node accepts no new connection.
    """

    def __init__(self, url: str, identity: Identity | None, *, should_check_port: bool = False) -> None:
        self._url = url
        self._identity = identity
        self._should_check_port = should_check_port
        self._idle: deque[tuple[HTTPConnection, float]] = deque()  # each with its expiry

    def ask(self, check: str, timeout: float) -> Answer:
        """Request /litefs/CHECK. Raise OSError or HTTPException."""
        answer = self._ask_on_idle(check, timeout)
        if answer is not None:
            return answer
        connection = new_connection(self._url, self._identity)
        connection.timeout = timeout
        return self._request(connection, time.monotonic() + _LIFETIME, check)

    def _ask_on_idle(self, check: str, timeout: float) -> Answer | None:
        """Ask on an idle connection. Return None if there is none, or if it turns out to be closed."""
        try:
            connection, expires = self._idle.popleft()
        except IndexError:
            return None
        try:
            connection.sock.settimeout(timeout)
            if self._should_check_port:
                _check_port(connection.host, connection.port, timeout)
            return self._request(connection, expires, check)
        except (OSError, HTTPException) as error:
            connection.close()
            if isinstance(error, TimeoutError):
                raise
            return None  # Caddy closes its connections at a reload

    def _request(self, connection: HTTPConnection, expires: float, check: str) -> Answer:
        with ExitStack() as stack:
            stack.callback(connection.close)
            connection.request("GET", f"/litefs/{check}")
            with connection.getresponse() as response:
                content = response.read(_MAX_CONTENT)
                is_reusable = response.isclosed() and not response.will_close
            if is_reusable and MAY_KEEP in response.headers and time.monotonic() < expires:
                stack.pop_all()
                self._idle.append((connection, expires))
        return Answer(response.status, response.headers, content)


def _check_port(host: str, port: int, timeout: float) -> None:
    """Raise OSError if a new connection fails. Open ones hide a new firewall rule, or a proxy out of descriptors."""
    with host_names.create_connection((host, port), timeout) as connection:
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)  # the proxy has accepted it, and closed it
