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
from litefs_django.deploy.on_machine.machine_files import read_text

_TIMEOUT = 2.0  # seconds
_CERTIFICATE_INTERVAL = 60.0  # until a good certificate is checked again
_LAST_PART = 1 / 6  # of a certificate's lifetime; Caddy renews it when a third is left
_MAX_NOTICE = timedelta(days=14)  # a certificate with more time left is never reported


class CaddyCheck:
    """Finds a stopped Caddy, and certificates that are missing or expire soon."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._good_until: dict[str, float] = {}  # by domain, in the time of time.monotonic()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False
        self._context.verify_mode = ssl.CERT_NONE  # the site may have its own authority

    def problems(self, domains: Sequence[str]) -> list[Problem]:
        """Connect to Caddy, and return the problems of Caddy itself, or else those of these domains."""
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
            if fault := self._check_certificate(domain):
                problems.append(Rule.CERTIFICATE_EXPIRES.problem(fault, self._node))
        return problems

    def _check_certificate(self, domain: str) -> str | None:
        """Fetch the domain's certificate, and return its fault, if any. After a good one, postpone the next check."""
        try:
            with (
                socket.create_connection(("127.0.0.1", layout.PUBLIC_PORT), _TIMEOUT) as plain,
                self._context.wrap_socket(plain, server_hostname=domain) as connection,
            ):
                certificate = x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")
        except ssl.SSLError:
            return f"Caddy has no certificate for {domain}." if _is_public(domain) else None
        except OSError:
            # Without a connection, the certificate is unknown.
            return None
        now = datetime.now(UTC)
        end = certificate.not_valid_after_utc
        lifetime = end - certificate.not_valid_before_utc
        if end - now < min(lifetime * _LAST_PART, _MAX_NOTICE):
            verb = "expires" if now < end else "expired"
            return f"The certificate of {domain} {verb} on {end:%Y-%m-%d %H:%M} UTC."
        self._good_until[domain] = time.monotonic() + _CERTIFICATE_INTERVAL
        return None


def _is_public(domain: str) -> bool:
    """Return True if Caddy serves the domain to visitors. For a new one, that is the last step of its deploy."""
    # templates/public.Caddyfile lists these addresses with spaces between them, and without commas.
    return f"https://{domain}" in read_text(layout.PUBLIC_CADDYFILE).split()
