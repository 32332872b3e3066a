"""Lets a process sleep until a file changes, a signal arrives, or a child exits (inotify(7))."""

import math
import os
import select
import signal
from contextlib import suppress
from pathlib import Path

from litefs_django.system import system_calls

# Seconds.
_LONGEST_SLEEP = 5.0  # in case an event is lost
_POLL_INTERVAL = 0.05  # without inotify

_READ_SIZE = 64 * 1024  # bytes


class Changes:
    """Watches the directories of `files`, which need not exist, for the rest of the process's life."""

    def __init__(self, *files: Path) -> None:
        self._directories = {file.parent for file in files}
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._poll = select.poll()
        self._poll.register(self._reader, select.POLLIN)
        self._inotify: int | None = None
        self._is_watching = self._watch()

    def include_signals(self) -> None:
        """End `wait` when a child exits, and at each signal that has a handler. Call this in the main thread."""
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        # Python writes to that descriptor only for a signal with a handler.
        signal.signal(signal.SIGCHLD, lambda number, frame: None)

    def wake(self) -> None:
        """End the current `wait`, or the next one. Thread-safe."""
        with suppress(BlockingIOError):  # a full pipe ends it, too
            os.write(self._writer, b"\0")

    def wait(self, timeout: float = math.inf) -> None:
        """Return once something may have changed since the last call, at the latest after `timeout` seconds."""
        timeout = min(timeout, _LONGEST_SLEEP if self._is_watching else _POLL_INTERVAL)
        for descriptor, _ in self._poll.poll(1000 * max(0.0, timeout)):
            # The events are discarded, because the caller reads the files again.
            os.read(descriptor, _READ_SIZE)
        # A missing directory may exist now.
        self._is_watching = self._watch()

    def _watch(self) -> bool:
        """Watch all directories. Return False if the user has reached a limit of inotify, or may not list one."""
        try:
            if self._inotify is None:
                self._inotify = system_calls.open_inotify()
                self._poll.register(self._inotify, select.POLLIN)
            for directory in self._directories:
                _watch_nearest(self._inotify, directory)
        except OSError:
            return False
        return True


def _watch_nearest(inotify: int, directory: Path) -> None:
    """Watch the directory, or its parent while it is missing."""
    try:
        system_calls.watch_directory(inotify, directory)
    except FileNotFoundError:
        _watch_nearest(inotify, directory.parent)
        # If the directory has appeared between the two calls, its parent reports no event.
        with suppress(FileNotFoundError):
            system_calls.watch_directory(inotify, directory)
