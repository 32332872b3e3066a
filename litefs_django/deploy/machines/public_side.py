"""Visits the site from the user's computer, through the firewall and the Caddy of a machine."""

import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address

from litefs_django.deploy import layout
from litefs_django.deploy.common.authority import has_own_authority
from litefs_django.deploy.common.visit import Findings, Visit, fetch
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.certificates import order_error
from litefs_django.deploy.machines.machine import Machine

_CONNECT_TIMEOUT = 4.0  # seconds
_TIMEOUT = 30.0
_UNKNOWN_AUTHORITY = (2, 18, 19, 20, 21)  # X509_V_ERR_* of OpenSSL


def addresses_of(domain: str) -> list[str]:
    """Return the addresses in DNS, those of IPv4 first."""
    try:
        answers = socket.getaddrinfo(domain, None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return [str(socket_address[0]) for *_, socket_address in sorted(answers)]


def has_route(address: str) -> bool:
    """Return False if this computer cannot try this address, like one of IPv6 in many networks. Sends nothing."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((address, layout.PUBLIC_PORT))
    except OSError:
        return False
    return True


def addresses_of_machines(machines: Sequence[Machine]) -> set[str]:
    return {address for machine in machines for address in (machine.address, *machine.facts.addresses)}


def public_addresses(ssh_address: str, interfaces: Sequence[str]) -> list[str]:
    """Return a machine's address for each version of IP. Private ones count only if it has no public one."""
    known = [ip_address(text.partition("%")[0]) for text in (ssh_address, *interfaces)]
    usable = [address for address in known if address.is_global]
    if not usable:
        # A private IPv4 address may belong to a bridge or a tunnel, so trust only the one that ssh uses.
        usable = [known[0], *(address for address in known if address.version == 6)]
    by_version: dict[int, str] = {}
    for address in usable:
        if not address.is_link_local:
            by_version.setdefault(address.version, str(address))
    return sorted(by_version.values())


def public_address(machine: Machine, domain: str) -> str:
    """Return the address that visitors use. ssh may use a private one."""
    own = addresses_of_machines([machine])
    return next((address for address in addresses_of(domain) if address in own), machine.address)


def visitors_addresses(machine: Machine, domains: Sequence[str], *, has_managed_records: bool) -> list[str]:
    """Return each address of the machine that the domains' records name, or that the machines will put there."""
    own = addresses_of_machines([machine])
    found = {address for domain in domains for address in addresses_of(domain) if address in own}
    if has_managed_records:
        found.update(public_addresses(machine.address, machine.facts.addresses))
    return sorted(found) or [machine.address]


class PublicSide:
    """The site as a visitor reaches it at `address`, or else where DNS points. `machine` helps to verify it."""

    def __init__(self, machine: Machine, address: str | None) -> None:
        self.is_reached = False  # True once a TLS connection has succeeded
        self._machine = machine
        self._address = address
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.load_default_certs()

    def visit(self, domains: Sequence[str], path: str) -> Findings:
        """Check the certificate of the first domain, and then the page with its assets."""
        domain = domains[0]
        if flaw := self.find_flaw(domain):
            return Findings({domain: flaw}, is_down=True)
        self.is_reached = True
        found = Visit(partial(fetch, self._connect), domains).check(path)
        if not self._context.check_hostname:
            found.warnings.append(
                f"The certificate of {domain} was not verified: it is from the site's own authority, and browsers "
                "that lack this authority refuse it. To verify it, set SSL_CERT_FILE to the root certificate."
            )
        return found

    def find_flaw(self, domain: str) -> str:
        """Return the reason why no TLS connection for this domain succeeds, or ""."""
        try:
            self._find_authority(domain)
        except ssl.SSLCertVerificationError as error:
            return f'The certificate of {domain} is not valid ({error.verify_message}). See "journalctl -u caddy".'
        except ssl.SSLError as error:
            flaw = f'The TLS handshake for {domain} fails ({error.reason}). See "journalctl -u caddy".'
            with suppress(DeployError):  # the flaw counts without this detail, too
                if reason := order_error(self._machine, domain):
                    flaw += f" The last failed order of a certificate on {self._machine.name}: {reason}"
            return flaw
        except OSError as error:
            return (
                f"This computer cannot connect to port {layout.PUBLIC_PORT} of {self._address or domain} "
                f"({error.strerror or 'timed out'}). Open that port in your firewall."
            )
        return ""

    def _find_authority(self, domain: str) -> None:
        """Connect, and try each remedy for an unknown authority. Raise OSError unless a connection succeeds."""
        for remedy in (self._add_debian_authorities, self._accept_own_authority, None):
            try:
                self._connect(domain).close()
                return
            except ssl.SSLCertVerificationError as error:
                if remedy is None or error.verify_code not in _UNKNOWN_AUTHORITY:
                    raise
                remedy()

    def _add_debian_authorities(self) -> None:
        """Trust the machine's authorities. Some Pythons have none, such as that of python.org on macOS."""
        authorities = self._machine.ask("sh", "-c", "cat /usr/share/ca-certificates/mozilla/*.crt || true")
        with suppress(ssl.SSLError, ValueError):  # the machine may have none either
            self._context.load_verify_locations(cadata=authorities)

    def _accept_own_authority(self) -> None:
        """Stop verifying if the site's Caddyfile asks for certificates from its own authority."""
        if has_own_authority(self._machine.ask("content", str(self._machine.layout.PUBLIC_CADDYFILE))):
            self._context.check_hostname = False
            self._context.verify_mode = ssl.CERT_NONE

    def _connect(self, domain: str) -> socket.socket:
        with socket.create_connection((self._address or domain, layout.PUBLIC_PORT), _CONNECT_TIMEOUT) as plain:
            connection = self._context.wrap_socket(plain, server_hostname=domain)
        connection.settimeout(_TIMEOUT)
        return connection
