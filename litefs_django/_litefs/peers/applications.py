"""Connections to the application servers of the nodes, at their URL.

With Raft, an https URL may have a certificate that is derived from SECRET, and may ask for one.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import lru_cache
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from urllib.parse import urlsplit

from litefs_django._litefs.config.settings import LiteFSSettings, endpoint
from litefs_django._litefs.peers.identity import Identity, load_certificate
from litefs_django._litefs.system import host_names


def https_identity(settings: LiteFSSettings) -> Identity | None:
    """Return this node's certificate for requests to other nodes; None if it has none."""
    if not settings.has_relay or not any(urlsplit(node.url or "").scheme == "https" for node in settings.cluster.nodes):
        return None
    from litefs_django._litefs.peers.certificates import issue_for_https

    return issue_for_https(settings.cluster.this_name, settings.secrets)


@lru_cache(maxsize=2)
def https_context(identity: Identity | None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if identity is not None:
        context.load_verify_locations(cadata=identity.authorities)
        load_certificate(context, identity)
    return context


def new_connection(url: str, identity: Identity | None) -> HTTPConnection:
    """Return a connection to this base URL, not connected yet."""
    host, port = endpoint(url)
    connection = HTTPConnection(host or "", port)
    if urlsplit(url).scheme == "https":
        connection = HTTPSConnection(host or "", port, context=https_context(identity))
    connection._create_connection = host_names.create_connection  # type: ignore[attr-defined]
    return connection


@contextmanager
def health_check(url: str, check: str, timeout: float, identity: Identity | None = None) -> Iterator[HTTPResponse]:
    """Request /litefs/CHECK from the application at this base URL. Raise OSError or HTTPException."""
    with closing(new_connection(url, identity)) as connection:
        connection.timeout = timeout
        connection.request("GET", f"/litefs/{check}")
        with connection.getresponse() as response:
            yield response
