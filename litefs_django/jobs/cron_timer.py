"""Connects `litefs_on_primary` to a systemd unit of litefs_deploy (deploy/templates/scheduled.service)."""

import math
import os
import subprocess
import sys
import time
from functools import cached_property
from pathlib import Path

from litefs_django.system.systemd import next_run

_EXIT_TIME = 2.0  # seconds for a unit to end before its timer is due


class Timer:
    """One start of a unit. The file `marker` tells it what has happened, and `hold` exists while a deploy stops jobs.

    `marker` is empty while this node has not started the command. The unit then keeps its last result.
    """

    def __init__(self, marker: Path, hold: str, calendar: str) -> None:
        self._marker = marker
        self._hold = hold
        self._calendar = calendar  # the timer's OnCalendar
        # systemd creates the directory when the timer fires. A deploy may have delayed this process since.
        self.due = marker.parent.stat().st_mtime
        marker.touch()
        # scheduled.py reads this time, too.
        os.utime(marker.parent, (self.due, self.due))

    def give_way(self) -> None:
        """Exit if a deploy waits for the unit's lock. The unit starts this command again, with the next release."""
        if os.path.exists(self._hold):
            sys.exit(os.EX_TEMPFAIL)

    def is_next_due(self) -> bool:
        """Return True if the unit must end for the next run. Otherwise, systemd would start that one late."""
        return time.time() > self._next_due - _EXIT_TIME

    @cached_property
    def _next_due(self) -> float:
        try:
            # The clock of file times is coarse, so `due` may be just before the timer's time.
            return next_run(self._calendar, int(self.due) + 1)
        except OSError, subprocess.SubprocessError:  # the run matters more than the time of the next one
            return math.inf

    def record_start(self) -> None:
        self._marker.unlink()
        os.utime(self._marker.parent, (self.due, self.due))

    def record_miss(self) -> None:
        """Let the unit record a failure at the due time. If another node has run the command, its result is later."""
        self._marker.write_text("missed")
        os.utime(self._marker, (self.due, self.due))
