"""Signals, and wake-ups from other threads, for the main loop."""

import os
import select
import signal
from contextlib import suppress
from types import FrameType

STOP = {signal.SIGTERM, signal.SIGINT}
# A closed terminal sends SIGHUP. Without a terminal, SIGHUP tells application servers to reload.
if os.isatty(0):
    STOP.add(signal.SIGHUP)

# Application servers use these to reload, reopen logs, and change the number of workers.
FORWARDED = {
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
    signal.SIGQUIT,
    signal.SIGTTIN,
    signal.SIGTTOU,
} - STOP

_WAKE = 0  # not a signal number


class SignalQueue:
    """Replaces this process's signal handlers. Create it once, in the main thread."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT):
            signal.signal(number, _ignore)
        for number in STOP | FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:  # ignored under nohup
                signal.signal(number, _ignore)

    def wake(self) -> None:
        """Make `wait` return. Thread-safe."""
        with suppress(BlockingIOError):  # a full pipe wakes it too
            os.write(self._writer, bytes([_WAKE]))

    def wait(self, timeout: float) -> list[int]:
        """Wait for a signal, `wake` or `timeout` seconds. Return the signals received."""
        readable, _, _ = select.select([self._reader], [], [], timeout)
        if not readable:
            return []
        return [number for number in os.read(self._reader, 4096) if number != _WAKE]


def _ignore(number: int, frame: FrameType | None) -> None:
    """Do nothing: Python writes the signal's number to the wake-up descriptor."""
