"""Checks this machine's Caddy, and the certificates that it shows to visitors or to the balancer."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from cryptography import x509

from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django.deploy import layout

_TIMEOUT = 2.0  # seconds
_CERTIFICATE_INTERVAL = 60.0
_LAST_PART = 1 / 6  # of a certificate's lifetime; Caddy renews it when a third is left
_MAX_NOTICE = timedelta(days=14)


class CaddyCheck:
    """Finds a stopped Caddy, and certificates that are missing or expire soon."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._good_until: dict[str, float] = {}
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE  # the site may have its own authority

    def problems(self, domains: Sequence[str]) -> list[Problem]:
        try:
            socket.create_connection(("127.0.0.1", layout.PROXY_PORT), _TIMEOUT).close()
        except TimeoutError:
            # The supervisor reports a Caddy that hangs, because its probes of the server pass through Caddy.
            pass
        except ConnectionError:
            return [Rule.CADDY_DOWN.problem("Caddy is not running.", self._node)]
        due = [domain for domain in domains if time.monotonic() >= self._good_until.get(domain, 0.0)]
        problems = []
        for domain in due:
            if fault := self._find_fault(domain):
                problems.append(Rule.CERTIFICATE_EXPIRES.problem(fault, self._node))
        return problems

    def _find_fault(self, domain: str) -> str:
        """Return a sentence about the domain's certificate, or "" if no fault is known."""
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
        now = datetime.now(UTC)
        end = certificate.not_valid_after_utc
        lifetime = end - certificate.not_valid_before_utc
        if end - now < min(lifetime * _LAST_PART, _MAX_NOTICE):
            verb = "expires" if now < end else "expired"
            return f"The certificate of {domain} {verb} on {end:%Y-%m-%d %H:%M} UTC."
        self._good_until[domain] = time.monotonic() + _CERTIFICATE_INTERVAL
        return ""


def _is_public(domain: str) -> bool:
    """Return False for a new domain until the last step of its deploy."""
    try:
        caddyfile = layout.PUBLIC_CADDYFILE.read_text("utf-8")
    except FileNotFoundError:
        return False
    return f"https://{domain}" in caddyfile.split()
