"""Connections to the application servers of the nodes, at their URL.

An https URL may have a certificate that is derived from SECRET, and may ask for one. An http URL leads only to
private addresses, because forwarded requests contain pages, passwords and cookies.
"""

import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import lru_cache, partial
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from urllib.parse import urlsplit

from litefs_django.conf.settings import LiteFSSettings, endpoint
from litefs_django.system import host_names
from litefs_django.system.mutual_tls import Identity, load_certificate

# The header with which a server that only reads declines a request. Nothing was written.
MUST_WAIT = "Litefs-Django-Must-Wait"
# The header of /litefs/liveness with the id of the process that has answered.
PROCESS_HEADER = "Litefs-Django-Process"

# TCP_RTO_MAX_MS (Linux 6.15). TCP doubles the pause before each new attempt to send data. Without this limit, what is
# sent during a network failure can arrive as long after its end as the failure lasted.
_RTO_MAX = 44
_LONGEST_PAUSE = 3000  # milliseconds; Linux gives up after 8 attempts if the server has closed the connection

_issued: Identity | None = None


def use_issued_identity(identity: Identity) -> None:
    """Make `https_identity` return this certificate from litefs_run in this process. Issuing one takes 13 MB."""
    global _issued
    _issued = identity


def https_identity(settings: LiteFSSettings) -> Identity | None:
    """Return this node's certificate for requests to other nodes; None if it has none.

    It is derived from `settings`, unless this process has called `use_issued_identity`.
    """
    if not settings.secrets or not any(urlsplit(node.url or "").scheme == "https" for node in settings.cluster.nodes):
        return None
    if _issued is not None:
        return _issued
    # This import is slow, and most sites do not need it.
    from litefs_django.cluster.peers.certificates import issue_for_https

    return issue_for_https(settings.cluster.this_name, settings.secrets)


@lru_cache(maxsize=2)
def https_context(identity: Identity | None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if identity is not None:
        context.load_verify_locations(cadata=identity.authorities)
        load_certificate(context, identity)
    return context


def set_tcp_options(connection: socket.socket) -> None:
    """Prepare a connection to another node for failures of the network."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # There is no limit between the chunks of a stream. TCP keep-alive detects a dead primary after 25 s. After a
    # network failure, only a probe shows that the primary's kernel has given up a response, so probes are frequent.
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 23)
    with suppress(OSError):  # Linux before 6.15 lacks the option
        connection.setsockopt(socket.IPPROTO_TCP, _RTO_MAX, _LONGEST_PAUSE)


def new_connection(url: str, identity: Identity | None) -> HTTPConnection:
    """Return a connection to this base URL, not connected yet."""
    host, port = endpoint(url)
    connection = HTTPConnection(host or "", port)
    has_tls = urlsplit(url).scheme == "https"
    if has_tls:
        connection = HTTPSConnection(host or "", port, context=https_context(identity))
    # http.client's own function would wait for DNS, also during a failover.
    connect = partial(host_names.create_connection, only_private=not has_tls)
    connection._create_connection = connect  # type: ignore[attr-defined]
    return connection


@contextmanager
def health_check(url: str, check: str, timeout: float, identity: Identity | None = None) -> Iterator[HTTPResponse]:
    """Request /litefs/CHECK from the application at this base URL. Raise OSError or HTTPException."""
    with closing(new_connection(url, identity)) as connection:
        connection.timeout = timeout
        connection.request("GET", f"/litefs/{check}")
        with connection.getresponse() as response:
            yield response
