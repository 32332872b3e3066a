"""Checks the readiness of this machine's server, for the Caddys of all machines (../DESIGN.md, "The short way").

The result is a *lease*: a directory with one empty file for each Unix time at which the server counts as ready. Caddy
looks for the file of the current second. Only the next seconds have one, so the lease expires if this process hangs.

Only the names of the files use the wall clock, because Caddy has no other. All durations use the monotonic clock.
"""

import os
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from litefs_django.system import unix_socket
from litefs_django.system.threads import Loop, run_in_thread

# Seconds.
_INTERVAL = 0.5  # between the starts of two checks
_MIN_PAUSE = 0.1  # between two checks
_PROMPT = 0.1  # a slower check continues in its own thread
_SILENCE = 2.0  # the next check ends the lease after this long without an answer
_AHEAD = 2.5  # the lease can outlast this process by this much; the other Caddys notice its end 0.5 s later
_LONGEST = _SILENCE + 1  # the lease can outlast an answer by this much, because each file covers a whole second
_TIMEOUT = 10.0

_REQUEST = b"GET /litefs/readiness HTTP/1.1\r\nHost: localhost\r\nPrefer: return=minimal\r\nConnection: close\r\n\r\n"


class ReadyLease:
    """Keeps the lease in `directory`, for as long as the server at the Unix socket `server` is ready.

    Checks overlap, so several threads report results. The last one to arrive counts.
    """

    def __init__(self, directory: Path, server: Path, has_server: Callable[[], bool]) -> None:
        self._directory = directory
        self._server = server
        self._has_server = has_server
        self._lock = threading.Lock()  # protects the next two fields, and the files
        self._ready_at: float | None = None  # the time of the last answer; None unless that was a 200
        self._seconds: range | None = None  # the Unix times that have a file; None if that is unknown
        self._loop = Loop("ready-lease", self.check, _INTERVAL)

    def start(self) -> None:
        self._loop.start()

    def check(self) -> None:
        """Ask the server for its readiness, and update the files. Without a server, the lease ends."""
        began = time.monotonic()
        has_server = self._has_server()
        with self._lock:
            if not has_server:
                self._ready_at = None
            self._write_files()
        connection = self._send() if has_server else None
        if connection is not None:
            if _ends_promptly(connection):
                self._receive(connection)
            else:
                # Checks overlap, so that a slow one does not delay the next.
                run_in_thread(partial(self._receive, connection))
        # The loop's pause follows this check, so subtract the time that the check has taken.
        self._loop.interval = max(_MIN_PAUSE, began + _INTERVAL - time.monotonic())

    def _send(self) -> socket.socket | None:
        try:
            connection = unix_socket.connect(self._server, _TIMEOUT)
        except OSError:
            return None
        with suppress(OSError):  # then there is no answer either
            connection.sendall(_REQUEST)
        return connection

    def _receive(self, connection: socket.socket) -> None:
        """Renew the lease after a 200, and end it after any other status. Without an answer, it expires."""
        with connection:
            response = _read(connection)
            if not response:
                return
            is_ready = response.startswith((b"HTTP/1.1 200 ", b"HTTP/1.0 200 "))
            with self._lock:
                # The server may have ended since it has answered.
                if is_ready and self._has_server():
                    self._ready_at = time.monotonic()
                else:
                    self._ready_at = None
                self._write_files()
            # Read the rest, because a server may log a response that it cannot finish.
            while _read(connection):
                pass

    def _leased_seconds(self) -> range:
        """Return the Unix times that should have a file now."""
        if self._ready_at is None:
            return range(0)
        silence = time.monotonic() - self._ready_at
        if silence > _SILENCE:
            return range(0)
        now = time.time()
        end = now + min(_AHEAD, _LONGEST - silence)
        # Both ends are rounded down: the current second has a file, and no file covers a time after `end`.
        return range(int(now), int(end))

    def _write_files(self) -> None:
        """Create the files of the leased seconds, and remove the others. The caller holds the lock."""
        seconds = self._leased_seconds()
        if seconds == self._seconds:
            return
        # If one of the following calls fails, the next check must list the files again.
        self._seconds = None
        with suppress(FileExistsError):
            os.mkdir(self._directory)
        os.chmod(self._directory, 0o755)  # for Caddy
        present = set(os.listdir(self._directory))
        wanted = set(map(str, seconds))
        if seconds:
            # The file of the last second stays, because Caddy may have read its clock a moment ago.
            present.discard(str(seconds.start - 1))
        for name in wanted - present:
            os.close(os.open(f"{self._directory}/{name}", os.O_CREAT, 0o644))
        for name in present - wanted:
            os.unlink(f"{self._directory}/{name}")
        self._seconds = seconds


def _ends_promptly(connection: socket.socket) -> bool:
    """Return True if the response is complete within `_PROMPT`. This does not wake up for each of its parts."""
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(1000 * _PROMPT))


def _read(connection: socket.socket) -> bytes:
    try:
        return connection.recv(4096)
    except OSError:
        return b""
