"""Detection of a disk that hangs or fails, also while the site writes nothing."""

import errno
import logging
import os
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from litefs_django.conf.directories import free_space
from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.supervisor.watch import Watch
from litefs_django.supervisor.watches import activity

logger = logging.getLogger(__name__)

_MAX_WAIT = 120.0  # seconds after which the probe hangs, although other writes progress
# The disk is only full, or this process is short of something.
_HARMLESS = {errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class DiskProbe(Watch):
    """Reads the free space of DATA_PATH, and at each second check writes a few bytes there.

    Its thread hangs if the disk does. So it only records what it is doing, and FailingDiskWatch judges that.
    """

    name = "disk-probe"

    def __init__(self, data_path: Path) -> None:
        self.is_waiting = False  # True from the beginning of a write until one has succeeded
        self.writes = 0  # those that have ended, so it also identifies the current one
        self.error = ""  # of the last write, unless it is harmless
        self.free_space: int | None = None
        self._skips_next_write = False
        self._data_path = data_path
        self._file: IO[bytes] | None = None

    def check(self) -> None:
        self.is_waiting = True
        self.free_space = free_space(self._data_path)
        if self._skips_next_write:
            self.is_waiting = False
            self._skips_next_write = False
            return
        try:
            # The file has no name, so it is never left behind. Overwriting it needs no free space.
            if self._file is None:
                self._file = TemporaryFile(dir=self._data_path, buffering=0)  # noqa: SIM115
            os.pwrite(self._file.fileno(), self.writes.to_bytes(8), 0)
            os.fdatasync(self._file.fileno())
        except OSError as error:
            file = self._file
            self._file = None
            if file is not None:
                file.close()
            if error.errno not in _HARMLESS:
                self.error = error.strerror or str(error)
                return
        self.writes += 1
        self.is_waiting = False
        self.error = ""
        self._skips_next_write = True


class FailingDiskWatch(Watch):
    """Watches the probe from another thread, which never touches the disk.

    `problem` is a sentence while the disk does not work.
    """

    name = "disk-watch"
    interval = activity.INTERVAL

    def __init__(self, data_path: Path) -> None:
        self.problem = ""
        self.probe = DiskProbe(data_path)
        self._data_path = data_path
        self._device = data_path.stat().st_dev
        # Each detector times the probe's current write, by its own rule.
        self._slow = activity.HangDetector()  # only for the status
        self._without_progress = activity.HangDetector(self._count_progress)
        self._too_slow = activity.HangDetector(timeout=_MAX_WAIT)
        self._is_slow = False

    def _count_progress(self) -> int:
        """Return `bytes_written`, or a constant after an error: other writes excuse only a probe that is slow."""
        return 0 if self.probe.error else self.bytes_written()

    def bytes_written(self) -> int:
        """Return the bytes that the disk has finished writing, for all programs."""
        return activity.bytes_written(self._device)

    def problems(self) -> list[Problem]:
        """Return `problem` with its fix, for the status."""
        hint = "Check the disk and the kernel's log (dmesg). The node continues by itself once the disk works."
        problem = self.problem
        if not problem and self._is_slow:
            problem = f"The disk of {self._data_path} is overloaded or hangs."
        return [Rule.DISK_FAILS.problem(problem, fix=hint)] if problem else []

    def check(self) -> None:
        previous = self.problem
        write = self.probe.writes if self.probe.is_waiting else None
        # Each detector counts the time between its calls, so all of them need each call.
        self._is_slow = self._slow.detect_hang(write)
        makes_no_progress = self._without_progress.detect_hang(write)
        is_too_slow = self._too_slow.detect_hang(write)
        if makes_no_progress or is_too_slow:
            what = f"fails ({self.probe.error})" if self.probe.error else "hangs"
            self.problem = f"The disk of {self._data_path} {what}."
        else:
            self.problem = ""
        if self.problem == previous:
            return
        if self.problem:
            logger.error(self.problem)
        else:
            logger.info("the disk works again", extra=AS_EVENT)
