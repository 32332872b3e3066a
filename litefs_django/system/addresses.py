"""IP addresses that keep traffic private: those of private networks, and random ones on loopback."""

import os
import secrets
import socket
from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv6Address, ip_address, ip_network

# The Internet routes none of these. Python's `is_private` depends on its version, and lacks the range of many VPNs.
_NETWORKS = (
    # Private networks (RFC 1918 and 4193).
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
    # Reserved ranges that VPNs and container networks use (RFC 6598, 2544 and 1112).
    "100.64.0.0/10",
    "198.18.0.0/15",
    "240.0.0.0/4",
    # This machine.
    "127.0.0.0/8",
    "0.0.0.0/32",
    "::1/128",
    "::/128",
    # Link-local.
    "169.254.0.0/16",
    "fe80::/10",
)


class PublicAddressError(OSError):
    """A host has only public addresses, so others could read what is sent to it without TLS."""


def keep_private(addresses: Sequence[str]) -> list[str]:
    """Return the private addresses of a host, which may get requests without TLS. Raise PublicAddressError if none."""
    private = [address for address in addresses if _is_private(address)]
    if not private:
        raise PublicAddressError(f"{addresses[0]} is a public address, and http is not encrypted")
    return private


@lru_cache
def _is_private(text: str) -> bool:
    address = ip_address(text)
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return any(address in ip_network(network) for network in _NETWORKS)


def listen_on_loopback() -> socket.socket:
    """Return a listening socket on a random address of this user, and a random port.

    Attackers cannot guess it, which prevents server-side request forgery (SSRF). litefs-firewall@.service keeps other
    users away from these addresses. Each user has a network, so that the sites of several users can share a machine.
    """
    network = 1 + os.geteuid() % 254
    host = f"127.{network}.{1 + secrets.randbelow(254)}.{1 + secrets.randbelow(254)}"
    return socket.create_server((host, 0))


def choose_loopback_address() -> str:
    """Return a free random address for another process to listen on, as "host:port"."""
    with listen_on_loopback() as listener:
        host, port = listener.getsockname()
        return f"{host}:{port}"
