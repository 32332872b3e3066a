"""The node's backup process: starts and restarts it. Never blocks."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Iterator

from litefs_django._litefs.supervisor.processes.children import Backoff, ChildProcess, ProcessManager
from litefs_django._litefs.supervisor.supervisor_config import Command

logger = logging.getLogger(__name__)

_NAME = "backup"
_LAST_UPLOAD = 5.0  # seconds, after LiteFS has stopped


class BackupProcess:
    """Keeps one backup process running."""

    def __init__(self, command: Command, children: ProcessManager) -> None:
        self._command = command
        self._children = children
        self._backoff = Backoff()
        self._child: ChildProcess | None = None

    def ensure_running(self) -> None:
        """Start or restart the process if necessary."""
        if self._child is not None and not self._child.is_running:
            logger.warning("backup process exited: %s", self._child.exit_reason)
            self._backoff.record_exit(self._child.start_time)
            self._child = None
        if self._child is None and self._backoff.may_start:
            try:
                self._child = self._children.start(_NAME, self._command, parent_death_signal=signal.SIGTERM)
            except OSError as error:
                logger.error("cannot start the backup process: %s", error)
                self._backoff.record_exit(time.monotonic())

    def stop(self) -> Iterator[str]:
        """Let the process store the last transactions, and stop it. Yield the status."""
        while self._child is not None and not self._child.is_gone:
            self._child.stop(_LAST_UPLOAD)
            yield "storing the last transactions in the backup"
