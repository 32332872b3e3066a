"""The address of a visitor who comes through LITEFS_DEPLOY["TRUSTED_PROXIES"]."""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

# Like 192.0.2.1:443, [2001:db8::1] or [2001:db8::1]:443.
_WITH_PORT = re.compile(r"([\d.]+):\d+|\[(.+)\](?::\d+)?")


class Proxies:
    def __init__(self, trusted: Sequence[str]) -> None:
        # Caddy passes a proxy's plain HTTP to its own port 443.
        self._networks = [ip_network(each) for each in (*trusted, "127.0.0.1")] if trusted else []

    def client(self, peer: str, chain: str) -> str:
        """Return the visitor's address. `peer` has connected to Caddy, and has sent `chain` as X-Forwarded-For.

        Each proxy appends its own peer. So any entry before the last untrusted address may be forged.
        """
        client = _parse(peer) if self._networks else None
        if client is None:
            return peer or "127.0.0.1"
        for entry in reversed(chain.split(",")):
            is_trusted = any(client in network for network in self._networks)
            if not is_trusted:
                break
            sender = _parse(entry)
            if sender is None:
                break
            client = sender
        return str(client)


def _parse(text: str) -> IPv4Address | IPv6Address | None:
    """Return the address without its port and its zone (%eth0), or None if it is invalid."""
    text = text.strip()
    if match := _WITH_PORT.fullmatch(text):
        text = match[1] or match[2]
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address
