"""The address of a visitor who comes through LITEFS_DEPLOY["TRUSTED_PROXIES"]."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

_WITH_PORT = re.compile(r"([\d.]+):\d+|\[(.+)\](?::\d+)?")


class Proxies:
    def __init__(self, trusted: Sequence[str]) -> None:
        # Caddy passes a proxy's plain HTTP to its own port 443.
        self._networks = [ip_network(each) for each in (*trusted, "127.0.0.1")] if trusted else []

    def client(self, peer: str, chain: str) -> str:
        """`peer` has connected to Caddy, and has sent `chain` as X-Forwarded-For.

        Each proxy appends its own peer. So any entry before the last untrusted address may be forged.
        """
        if not self._networks or (client := _parse(peer)) is None:
            return peer or "127.0.0.1"
        for entry in reversed(chain.split(",")):
            if not any(client in network for network in self._networks) or (earlier := _parse(entry)) is None:
                break
            client = earlier
        return str(client)


def _parse(text: str) -> IPv4Address | IPv6Address | None:
    text = text.strip()
    if match := _WITH_PORT.fullmatch(text):
        text = match[1] or match[2]
    with suppress(ValueError):
        address = ip_address(text.partition("%")[0])
        return getattr(address, "ipv4_mapped", None) or address
    return None
