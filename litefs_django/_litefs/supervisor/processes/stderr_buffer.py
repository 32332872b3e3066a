"""Writes the node's log to stderr, and drops lines if stderr stays blocked, as in a paused terminal.

Waiting would be worse: the supervisor learns from LiteFS's lines that LiteFS has failed, and must then kill it.
"""

from __future__ import annotations

import logging
import os
import select
import threading

from litefs_django._litefs.system.threads import Loop

logger = logging.getLogger(__name__)

_CAPACITY = 256 << 10  # bytes
_PATIENCE = 1.0  # seconds that lines wait for room


class StderrBuffer:
    def __init__(self, stderr: int) -> None:
        self._stderr = stderr
        self._changed = threading.Condition()
        self._pending = bytearray()
        self._lost_lines = 0
        self._is_closed = False
        self._loop = Loop("stderr", self._flush, 0.0).start()

    def write(self, lines: bytes) -> None:
        """Add whole lines. A slow stderr slows the caller down, but a blocked one delays only one call."""
        with self._changed:
            timeout = 0.0 if self._lost_lines else _PATIENCE
            if self._changed.wait_for(lambda: len(self._pending) < _CAPACITY, timeout):
                self._pending += lines
                self._changed.notify_all()
            else:
                self._lost_lines += lines.count(b"\n")

    def close(self, timeout: float) -> None:
        """Wait at most `timeout` seconds until all lines are written."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._loop.join(timeout)

    def _flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._is_closed)
            # A pipe takes a write of up to this size as a whole, so the server's output cannot split a line.
            end = self._pending.rfind(b"\n", 0, select.PIPE_BUF) + 1 or self._pending.find(b"\n") + 1
            data = bytes(self._pending[:end])
        if not data:
            self._loop.stop()
            return
        _write_all(self._stderr, data)
        with self._changed:
            del self._pending[:end]
            self._changed.notify_all()
            # The warning comes back through this buffer, so it needs room. Its handler never blocks.
            if self._lost_lines and not self._pending:
                logger.warning("stderr was blocked, %d lines of the log are lost", self._lost_lines)
                self._lost_lines = 0


def _write_all(target: int, data: bytes) -> None:
    while data:
        try:
            written = os.write(target, data)
            data = data[written:]
        except BlockingIOError:  # another process made the shared stderr non-blocking
            select.select([], [target], [])
        except OSError:  # the reader is gone
            return
