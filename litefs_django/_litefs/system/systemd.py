"""Messages to systemd about this service (sd_notify(3))."""

from __future__ import annotations

import os
import socket
from functools import cache


@cache
def take_address() -> str:
    """Return the address of systemd's socket, or "". Call this before any child starts.

    Children must not inherit it: gunicorn would report readiness before it has loaded the project.
    """
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        # The socket is in the abstract namespace.
        return "\0" + address[1:]
    return address


def notify(message: str) -> None:
    """Send a message like "READY=1". Never blocks. Raise OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(message.encode(), socket.MSG_DONTWAIT, take_address())
