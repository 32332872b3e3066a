"""Progress of a long command, and the points where it may be interrupted."""

import signal
import threading
from typing import Any, Self

from django.core.management.base import OutputWrapper


class InterruptibleProgress:
    """Context manager that shows progress on a terminal and delays Ctrl-C and SIGTERM until the next `step`.

    A signal after the last step is dropped, because the work may be committed by then. So call `step` before a change
    that cannot be undone, and at the end of a block that only prepares one.
    """

    def __init__(self, stream: OutputWrapper, verbosity: int) -> None:
        self._stream = stream
        self._is_drawn = verbosity > 0 and stream.isatty()
        self._shown = ""
        self._is_interrupted = False
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        # Only the main thread receives signals and may set handlers.
        if threading.current_thread() is threading.main_thread():
            self._handlers = {
                number: signal.signal(number, self._interrupt) for number in (signal.SIGINT, signal.SIGTERM)
            }
        return self

    def __exit__(self, *exc_info: object) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        self._draw("")

    def step(self, what: str, done: int = 0, total: int = 0) -> None:
        """Show the progress. Raise KeyboardInterrupt after a signal, unless `done` has reached `total`."""
        if self._is_interrupted and (done < total or not total):
            raise KeyboardInterrupt
        self._draw(f"{what} {done * 100 // total} %" if total else f"{what} ...")

    def _draw(self, text: str) -> None:
        if self._is_drawn and text != self._shown:
            self._stream.write(f"\r{' ' * len(self._shown)}\r{text}", ending="")
            self._stream.flush()
            self._shown = text

    def _interrupt(self, *args: object) -> None:
        self._is_interrupted = True
