"""Random loopback addresses. Attackers cannot guess them, which prevents server-side request forgery (SSRF)."""

from __future__ import annotations

import secrets
import socket


def listen() -> socket.socket:
    """Return a listening socket on a random address in 127.0.0.0/8 and a random port."""
    host = ".".join(["127", *(str(1 + secrets.randbelow(254)) for _ in range(3))])
    return socket.create_server((host, 0))


def choose_address() -> str:
    """Return a free random address for another process to listen on, as "host:port"."""
    with listen() as listener:
        host, port = listener.getsockname()
        return f"{host}:{port}"
