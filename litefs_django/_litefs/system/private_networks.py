"""Private addresses. Nodes send requests without TLS only to these."""

from __future__ import annotations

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
    """Return the private ones among the addresses of a host. Raise PublicAddressError if there are none."""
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
