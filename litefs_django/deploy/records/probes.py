"""Visits each machine's addresses as a visitor does, and remembers how they have served."""

import socket
import ssl
import threading
import time
from collections.abc import Collection, Iterable
from contextlib import closing
from functools import cache
from http.client import HTTPConnection, HTTPException
from math import inf

from litefs_django.deploy import layout
from litefs_django.deploy.common.authority import has_own_authority
from litefs_django.deploy.records.plan import Verdict
from litefs_django.deploy.this_site import here

INTERVAL = 2.0  # seconds between two visits of an address
DOWN_TIMEOUT = 15.0  # without a page, until an address is down
RETURN_DELAY = 30.0  # without a failure, until it is steady; doubles if it goes down repeatedly
_LONGEST_DELAY = 1800.0
_MEMORY = 6 * 3600.0  # a removal lengthens the delay for this long
_TIMEOUT = 4.0
_CERTIFICATE_INTERVAL = 60.0
_RECENT = DOWN_TIMEOUT / 2  # without a page from any address for this long, none is blamed
# A machine that is cut off from the primary shows old pages, and saves nothing.
_PATH = "/litefs/serving?lag=10s"
_HOST = f"visit.{layout.HOST_DOMAIN}"  # no domain, so templates/routes.Caddyfile answers
_public_context = cache(ssl.create_default_context)


class History:
    """The visits of one address for one domain. Times are those of the monotonic clock."""

    def __init__(self, now: float) -> None:
        self.passed_at = -inf  # the last visit that got a page
        self._blameless_at = now  # the last pass or excuse; DOWN_TIMEOUT counts from here
        self._passes_since: float | None = None  # the first pass since the last failure, if any
        self._was_steady = False  # since it was last down
        self._departures: list[float] = []  # when it went down after it had been steady

    def record(self, now: float, *, has_passed: bool) -> None:
        if not has_passed:
            self._passes_since = None
            return
        if self._passes_since is None:
            self._passes_since = now
        self.passed_at = now
        self._blameless_at = now

    def excuse(self, now: float) -> None:
        """Do not count the failures until now against this address."""
        self._blameless_at = now

    def judge(self, now: float) -> Verdict:
        """Return the verdict, and record a departure. Each one delays the return, so that the records do not flap."""
        self._departures = [departure for departure in self._departures if now - departure < _MEMORY]
        if now - self._blameless_at >= DOWN_TIMEOUT:
            if self._was_steady:
                self._departures.append(now)
            self._was_steady = False
            self._passes_since = None
            return Verdict.DOWN
        if self._passes_since is None:
            return Verdict.UNSURE
        doublings = max(len(self._departures) - 1, 0)  # the first departure is not punished
        delay = min(RETURN_DELAY * 2**doublings, _LONGEST_DELAY)
        if self.passed_at - self._passes_since < delay:
            return Verdict.PASSING
        self._was_steady = True
        return Verdict.STEADY


class Prober:
    """Keeps a History for each domain and address.

    Each address has one thread that calls `visit`, and another thread calls `judge`. The lock protects the histories.
    """

    def __init__(self, domains: Collection[str], addresses: Iterable[str]) -> None:
        now = time.monotonic()
        self.addresses = list(addresses)
        self._histories = {domain: {address: History(now) for address in self.addresses} for domain in domains}
        self._lock = threading.Lock()
        # By domain and address. It needs no lock, because only the address's own thread uses an entry.
        self._certified_until: dict[tuple[str, str], float] = {}

    def visit(self, address: str) -> None:
        """Request one page, because all domains have the same server. Check each certificate once a minute."""
        certified = [domain for domain in self._histories if self._check_certificate(domain, address)]
        has_served = bool(certified) and _serves(certified[0], address)
        if certified and not has_served:
            # The certificate may be the cause, so the next visit checks it again.
            self._certified_until.pop((certified[0], address), None)
        with self._lock:
            for domain, histories in self._histories.items():
                histories[address].record(time.monotonic(), has_passed=has_served and domain in certified)

    def _check_certificate(self, domain: str, address: str) -> bool:
        """Return True if the address has a valid certificate for the domain. A success is cached."""
        if time.monotonic() >= self._certified_until.get((domain, address), -inf):
            try:
                _connect(address, domain).close()
            except OSError:
                return False
            self._certified_until[domain, address] = time.monotonic() + _CERTIFICATE_INTERVAL
        return True

    def judge(self) -> dict[str, dict[str, Verdict]]:
        """Return the verdicts. A domain that no address serves has none: the fault is no single machine's."""
        view = {}
        with self._lock:
            now = time.monotonic()
            for domain, histories in self._histories.items():
                if any(now - history.passed_at < _RECENT for history in histories.values()):
                    view[domain] = {address: history.judge(now) for address, history in histories.items()}
                else:
                    for history in histories.values():
                        history.excuse(now)
        return view


def _serves(domain: str, address: str) -> bool:
    try:
        with closing(HTTPConnection(domain)) as connection:
            connection.sock = _connect(address, domain)
            # With the domain as its host, the site's own redirects and passwords in Caddy would apply.
            connection.request("GET", _PATH, headers={"Host": _HOST})
            with connection.getresponse() as response:
                response.read(1024)  # otherwise, Caddy logs an error
                return response.status == 200
    except OSError, HTTPException:
        return False


def _connect(address: str, domain: str) -> ssl.SSLSocket:
    """Open a TLS connection. Raise OSError unless the address has a valid certificate for the domain."""
    try:
        caddyfile = here.PUBLIC_SUMMARY.read_text("utf-8")
    except FileNotFoundError:
        caddyfile = ""
    context = _context_without_authority(address, domain) if has_own_authority(caddyfile) else _public_context()
    return _handshake(context, address, domain)


def _handshake(context: ssl.SSLContext, address: str, domain: str) -> ssl.SSLSocket:
    with socket.create_connection((address, layout.PUBLIC_PORT), _TIMEOUT) as plain:
        return context.wrap_socket(plain, server_hostname=domain)


def _context_without_authority(address: str, domain: str) -> ssl.SSLContext:
    """Return a context that trusts the address's own certificate. It still checks the names and the dates."""
    any_certificate = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    any_certificate.check_hostname = False
    any_certificate.verify_mode = ssl.CERT_NONE
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with _handshake(any_certificate, address, domain) as connection:
        context.load_verify_locations(cadata=connection.getpeercert(binary_form=True))
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context
