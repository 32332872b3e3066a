"""Writes the node's log to stderr, and drops lines if stderr stays blocked, as in a paused terminal.

Waiting would be worse: the supervisor learns from LiteFS's lines that LiteFS has failed, and must then kill it.
"""

import os
import select
import threading
from collections.abc import Callable

from litefs_django.system.threads import Loop

_CAPACITY = 256 << 10  # bytes
_WRITE_TIMEOUT = 1.0  # seconds without progress, after which stderr counts as blocked


class StderrBuffer:
    """Writes lines in its own thread. `format_warning` returns the line of the log for a warning's text."""

    def __init__(self, stderr: int, format_warning: Callable[[str], bytes]) -> None:
        self._stderr = stderr
        self._format_warning = format_warning
        self._changed = threading.Condition()
        self._pending = bytearray()
        self._dropped = 0  # lines since stderr last made progress
        self._is_closed = False
        self._loop = Loop("stderr", self._flush, 0.0).start()

    def write(self, lines: bytes) -> None:
        """Add whole lines. If the buffer is full, wait while stderr makes progress, and otherwise drop them."""
        if not lines:
            return
        with self._changed:
            while len(self._pending) >= _CAPACITY:
                is_blocked = self._dropped > 0 or not self._changed.wait(_WRITE_TIMEOUT)
                if is_blocked:
                    self._dropped += lines.count(b"\n")
                    return
            self._pending += lines
            self._changed.notify_all()

    def close(self, timeout: float) -> None:
        """Wait at most `timeout` seconds until all lines are written."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._loop.join(timeout)

    def _flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._is_closed)
            lines = _first_lines(self._pending)
        if not lines:
            self._loop.stop()
            return
        _write_all(self._stderr, lines)
        with self._changed:
            del self._pending[: len(lines)]
            if self._dropped:
                self._pending += self._format_warning(f"stderr was blocked, dropped {self._dropped} log lines")
                self._dropped = 0
            self._changed.notify_all()


def _first_lines(data: bytearray) -> bytes:
    """Return as many lines as a pipe takes in one piece, but at least one. The server's output could split more."""
    last_newline = data.rfind(b"\n", 0, select.PIPE_BUF)
    if last_newline == -1:
        last_newline = data.find(b"\n")
    return bytes(data[: last_newline + 1])


def _write_all(target: int, data: bytes) -> None:
    while data:
        try:
            written = os.write(target, data)
            data = data[written:]
        except BlockingIOError:  # another process made the shared stderr non-blocking
            select.select([], [target], [])
        except OSError:  # the reader is gone
            return
