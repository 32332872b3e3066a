"""Waits for the first bytes of any number of connections, in one thread."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections.abc import Callable
from itertools import takewhile
from typing import NamedTuple

from litefs_django._litefs.system.threads import Loop

# Seconds, after which gunicorn's own limit for a silent connection begins.
_PATIENCE = 30.0
_PATIENCE_AT_STOP = 1.0


class _Silent(NamedTuple):
    since: float
    proceed: Callable[[], None]


class FirstBytes:
    """Watches silent connections. A busy client connects long before it sends, and Caddy keeps some for later."""

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        self._is_stopping = is_stopping
        self._poll = select.epoll()
        self._lock = threading.Lock()
        self._silent: dict[int, _Silent] = {}  # by descriptor, oldest first
        Loop("first-bytes", self._wait, 0).start()

    def wait_for(self, connection: socket.socket, proceed: Callable[[], None]) -> None:
        """Call `proceed` once the connection is readable, or has been silent for too long. It must not block."""
        with self._lock:
            self._poll.register(connection, select.EPOLLIN)
            self._silent[connection.fileno()] = _Silent(time.monotonic(), proceed)

    def _wait(self) -> None:
        for descriptor, _ in self._poll.poll(_PATIENCE_AT_STOP):
            self._proceed(descriptor)
        patience = _PATIENCE_AT_STOP if self._is_stopping() else _PATIENCE
        limit = time.monotonic() - patience
        with self._lock:
            expired = list(takewhile(lambda descriptor: self._silent[descriptor].since < limit, self._silent))
        for descriptor in expired:
            self._proceed(descriptor)

    def _proceed(self, descriptor: int) -> None:
        self._poll.unregister(descriptor)
        with self._lock:
            silent = self._silent.pop(descriptor)
        silent.proceed()
