"""Mutual TLS between the cluster's nodes. Only issuing an identity (certificates.py) requires `cryptography`."""

import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from litefs_django.system.system_calls import create_memory_file

# Protocols inside TLS, negotiated by ALPN (RFC 7301). An incompatible change needs a new name.
REPLICATION = "litefs-django-relay/1"
API = "litefs-django-api/1"
CONTROL = "litefs-django-control/1"
RAFT = "litefs-django-raft/1"
# A connection that is opened in advance. Its first line is REPLICATION, or one of the two after it.
SPARE = "litefs-django-spare/1"
TUNNEL = "litefs-django-tunnel/1"
LAST_TRANSACTIONS = "litefs-django-last-transactions/1"
PROTOCOLS = (REPLICATION, API, CONTROL, RAFT, SPARE)

NODE_URN = "urn:litefs-django:node:"

# OpenSSL's name for the TLS alert that a relay sends if the client's token is invalid (SSLError.reason).
ACCESS_DENIED = "TLSV1_ALERT_ACCESS_DENIED"


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """TLS identity of the node `name`.

    - `key_and_certificate`: the node's private key and its certificate, as PEM
    - `authorities`: the certificates of the authorities that the node trusts, as PEM
    - `tokens`: one for each secret, separated by spaces. A client sends the first one as an additional ALPN protocol in
      its first message. Relays refuse clients without a token before the TLS handshake.
    """

    name: str
    key_and_certificate: str = field(repr=False)
    authorities: str
    tokens: str = field(repr=False)

    def server_context(self) -> ssl.SSLContext:
        """Return the context for incoming connections with any of PROTOCOLS."""
        return _context(self, ssl.PROTOCOL_TLS_SERVER, PROTOCOLS)

    def client_context(self, protocol: str) -> ssl.SSLContext:
        """Return the context for outgoing connections. Callers must compare `peer_name` with the node they expect."""
        return _context(self, ssl.PROTOCOL_TLS_CLIENT, (self.tokens.split()[0], protocol))

    def is_known(self, first_message: bytes) -> bool:
        """Return True if the first message of a TLS client has one of the tokens."""
        return any(token.encode() in first_message for token in self.tokens.split())


@lru_cache(maxsize=8)
def _context(identity: Identity, side: int, protocols: tuple[str, ...]) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # callers compare `peer_name`
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=identity.authorities)
    context.set_alpn_protocols([*protocols])
    load_certificate(context, identity)
    return context


def load_certificate(context: ssl.SSLContext, identity: Identity) -> None:
    # load_cert_chain() accepts only a path. This one is in memory, so the key is never on disk.
    descriptor = create_memory_file("litefs_django certificate")
    with open(descriptor, "wb", buffering=0) as file:
        file.write(identity.key_and_certificate.encode())
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")


def peer_name(connection: ssl.SSLObject | ssl.SSLSocket) -> str | None:
    """Return the name of the node at the other end; None if the two agreed on none of PROTOCOLS."""
    if connection.selected_alpn_protocol() not in PROTOCOLS:
        return None
    certificate: Any = connection.getpeercert() or {}
    names: Iterable[tuple[str, str]] = certificate.get("subjectAltName", ())
    for kind, text in names:
        if kind == "URI" and text.startswith(NODE_URN):
            return text.removeprefix(NODE_URN)
    return None
