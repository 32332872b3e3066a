"""Checks this machine's Caddy, and the certificates that it shows to visitors or to the balancer."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from cryptography import x509

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django.deploy import layout

_TIMEOUT = 2.0  # seconds
_CERTIFICATE_INTERVAL = 60.0
_LAST_PART = 1 / 6  # of a certificate's lifetime; Caddy renews it when a third is left
_MAX_NOTICE = timedelta(days=14)


class CaddyCheck:
    """A Caddy that hangs is no finding here: the supervisor's probes of the server pass through it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._good_until: dict[str, float] = {}
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE  # the site may have its own authority

    def problems(self, domains: Sequence[str]) -> list[Problem]:
        try:
            with suppress(TimeoutError):
                socket.create_connection(("127.0.0.1", layout.PROXY_PORT), _TIMEOUT).close()
        except ConnectionError:
            return [Rule.CADDY_DOWN.problem("Caddy is not running.", self._node)]
        due = [domain for domain in domains if time.monotonic() >= self._good_until.get(domain, 0.0)]
        return [Rule.CERTIFICATE_EXPIRES.problem(fault, self._node) for fault in map(self._find_fault, due) if fault]

    def _find_fault(self, domain: str) -> str:
        try:
            with (
                socket.create_connection(("127.0.0.1", layout.PUBLIC_PORT), _TIMEOUT) as plain,
                self._context.wrap_socket(plain, server_hostname=domain) as connection,
            ):
                certificate = x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")
        except ssl.SSLError:
            return f"Caddy has no certificate for {domain}." if _is_public(domain) else ""
        except OSError:
            return ""
        start, end, now = certificate.not_valid_before_utc, certificate.not_valid_after_utc, datetime.now(UTC)
        if end - now < min((end - start) * _LAST_PART, _MAX_NOTICE):
            return f"The certificate of {domain} {'expires' if now < end else 'expired'} on {end:%Y-%m-%d %H:%M} UTC."
        self._good_until[domain] = time.monotonic() + _CERTIFICATE_INTERVAL
        return ""


def _is_public(domain: str) -> bool:
    """Return False for a new domain until the last step of its deploy."""
    with suppress(FileNotFoundError):
        return f"https://{domain}" in layout.PUBLIC_CADDYFILE.read_text("utf-8").split()
    return False
