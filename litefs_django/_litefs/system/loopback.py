"""Random loopback addresses. Attackers cannot guess them, which prevents server-side request forgery (SSRF)."""

from __future__ import annotations

import os
import secrets
import socket


def listen() -> socket.socket:
    """Return a listening socket on a random address of this user, and a random port.

    litefs-firewall@.service keeps other users away from these addresses. Each user has a network, so that the sites of
    several users can share a machine.
    """
    network = 1 + os.geteuid() % 254
    host = f"127.{network}.{1 + secrets.randbelow(254)}.{1 + secrets.randbelow(254)}"
    return socket.create_server((host, 0))


def choose_address() -> str:
    """Return a free random address for another process to listen on, as "host:port"."""
    with listen() as listener:
        host, port = listener.getsockname()
        return f"{host}:{port}"
