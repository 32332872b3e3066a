"""Removes the mount of a LiteFS that has exited, or that cannot exit."""

import logging
import math
import time

from litefs_django.supervisor.processes.children import ChildProcess, ProcessManager
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.mount_table import abort, is_mounted, unmount_command
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

# Seconds.
_UNMOUNT_RETRY = 1.0
_ABORT_TIMEOUT = 1.0
_ABORT_RETRY = 10.0


class MountCleanup:
    """Call its methods in each pass of the main loop. They pause by themselves after an attempt has failed."""

    def __init__(self, config: SupervisorConfig, children: ProcessManager) -> None:
        self._config = config
        self._children = children
        self._fusermount: ChildProcess | None = None
        self._next_unmount = 0.0
        self._next_abort = 0.0

    def unmount(self) -> bool:
        """Start to unmount if necessary. Return True once nothing is mounted."""
        if self._fusermount is not None:
            if self._fusermount.is_running:
                return False
            if self._fusermount.returncode:
                self._next_unmount = time.monotonic() + _UNMOUNT_RETRY
            self._fusermount = None
        if not is_mounted(self._config.mount_path):
            return True
        if time.monotonic() >= self._next_unmount:
            command = unmount_command(self._config.mount_path)
            environment = {"PATH": self._config.search_path}
            try:
                self._fusermount = self._children.start("fusermount3", command, environment=environment)
            except OSError as error:
                logger.error("cannot unmount %s: %s", self._config.mount_path, error)
                self._next_unmount = time.monotonic() + _UNMOUNT_RETRY
        return False

    def abort_once(self) -> None:
        """Abort the mount of a LiteFS that survives SIGKILL. After a success, do nothing until `record_exit`."""
        if time.monotonic() < self._next_abort:
            return
        logger.error("LiteFS does not exit after SIGKILL, aborting its mount on %s", self._config.mount_path)
        try:
            run_in_thread(lambda: abort(self._config.mount_path)).result(_ABORT_TIMEOUT)
        except OSError as error:
            logger.error("cannot abort the mount: %r. If LiteFS does not exit, restart the machine", error)
            self._next_abort = time.monotonic() + _ABORT_RETRY
        else:
            self._next_abort = math.inf

    def record_exit(self) -> None:
        """Allow to abort the mount of the next LiteFS."""
        self._next_abort = 0.0
