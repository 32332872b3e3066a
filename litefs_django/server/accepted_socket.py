"""A socket that saves system calls. Each one gives up the GIL, and a busy worker is slow to get it back."""

from __future__ import annotations

import socket


class AcceptedSocket(socket.socket):
    """Skips a change of the timeout that changes nothing. gunicorn makes several for each request."""

    def setblocking(self, flag: bool, /) -> None:
        self.settimeout(None if flag else 0.0)

    def settimeout(self, value: float | None, /) -> None:
        if value != self.gettimeout():
            super().settimeout(value)
