"""Replaces a damaged database by a copy of the primary's. ../../DESIGN.md explains the steps."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from litefs_django._litefs.config.directories import read_cluster_id
from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.health.supervisor_status import SupervisorStatus, ask_status
from litefs_django._litefs.supervisor.processes.damaged_directory import DamagedDirectory, find_invalid_header
from litefs_django._litefs.supervisor.processes.mount_watch import MountReport
from litefs_django._litefs.supervisor.supervisor_config import Command, SupervisorConfig
from litefs_django._litefs.supervisor.watch import Watch
from litefs_django._litefs.system.paths import exists
from litefs_django._litefs.system.threads import call_for_each

logger = logging.getLogger(__name__)

# Seconds.
_INTERVAL = 1.0  # between two steps
_BUSY_INTERVAL = 0.25  # the same while there is damage
_ANSWER_TIMEOUT = 1.0
_RETRY = 60.0  # until a LiteFS that has refused a database is started again: the error may have been temporary
_PATIENCE = 3.0  # until the log says that the repair has to wait
_PERIOD = 3600.0

_MAX_ATTEMPTS = 10  # restarts of LiteFS and new copies within _PERIOD

# LiteFS's log (store.go, openDatabases; db.go, Open and WriteSnapshotTo). A panic does not name the database.
_OPENING = re.compile(rb'(?:wal-sync: [^"]*|open database\(\\?)"([^"\\/]+)\\?"')
_REFUSED = b"open databases: open database("
_PANIC = b"panic: "  # Go calls a lack of memory or threads a "fatal error"
_IN_OPEN = b"litefs.(*DB).Open("
_NO_DAMAGE = re.compile(
    rb"no space left|quota exceeded|file too large|permission denied|not permitted|read-only file system|"
    rb"too many open files|cannot allocate memory"
)
_SNAPSHOT_FAILED = b"snapshot checksum mismatch"

_RESTORE = "Restore the database. 'A database is damaged' in the documentation has the steps."
_FIXED_PRIMARY = (
    'This node is the fixed primary. Set LITEFS["PRIMARY"] to a replica that is not behind: "manage.py litefs_promote '
    'NODE" lists the steps. This node then copies the database from there.'
)


class DatabaseRepair(Watch):
    """Decides when and how LiteFS starts. Its own thread does everything that can block.

    `report` returns the state of the mount of the running LiteFS. `restart` kills LiteFS, and `wake` wakes the main
    loop. `starts` counts the starts of LiteFS.
    """

    name = "healing"
    interval = _INTERVAL

    def __init__(
        self,
        config: SupervisorConfig,
        report: Callable[[], MountReport],
        restart: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        self.starts = 0
        self.is_copying = False  # True if the last LiteFS was started only to copy databases
        self.snapshot_failed_at = -math.inf
        self._config = config
        self._report = report
        self._restart = restart
        self._wake = wake
        self._is_start_wanted = False  # while this is True and `_command` is None, LiteFS does not run
        self._command: Command | None = None
        self._restarted = 0  # the value of `starts` at the last call of `restart`
        self._is_second_opinion_due = False
        self._opening = ""  # the database that LiteFS has named last
        self._has_panicked = False
        self._refused = ""  # the database with which LiteFS does not start
        self._refused_at = 0.0
        self._found: dict[str, int] = {}  # damaged databases, each with the value of `starts` at its check
        self._attempts: deque[float] = deque([-math.inf] * _MAX_ATTEMPTS, _MAX_ATTEMPTS)
        self._obstacle: str | None = None
        self._obstacle_since = 0.0
        self._logged: str | None = None

    # For the main loop.

    def prepare_start(self) -> bool:
        """Return True once LiteFS may start. Call this only while it does not run, and until `take_command`."""
        if not self._is_start_wanted:
            self._is_start_wanted = True
            self._loop.wake()
        return self._command is not None

    @property
    def has_refused(self) -> bool:
        """True if LiteFS does not start because of a damaged database."""
        return bool(self._refused)

    def take_command(self) -> Command:
        # Clear this flag first: while it is set and there is no command, the thread may move databases.
        self._is_start_wanted = False
        self._opening = ""
        self._has_panicked = False
        command = self._command
        self._command = None
        assert command is not None
        self.starts += 1
        return command

    # For other threads.

    def on_line(self, line: bytes) -> None:
        if found := _OPENING.search(line):
            self._opening = found[1].decode(errors="surrogateescape")
        if line.startswith(_PANIC):
            self._has_panicked = True
        has_failed_to_open = _REFUSED in line or (self._has_panicked and _IN_OPEN in line)
        if has_failed_to_open and self._opening and not _NO_DAMAGE.search(line):
            self._refuse(self._opening, "LiteFS cannot open it")
        elif _SNAPSHOT_FAILED in line:
            self.snapshot_failed_at = time.monotonic()

    def record_check(self, name: str, starts: int, *, is_damaged: bool) -> None:
        """Record the result of a check, which began when `starts` had this value."""
        if not is_damaged:
            self._found.pop(name, None)
        elif starts == self.starts and self._found.get(name) != starts:
            logger.error("%s is damaged: its files do not match LiteFS's checksum", name)
            self._found[name] = starts
            self._loop.wake()

    @property
    def is_damaged(self) -> bool:
        """True while this node does not have an undamaged copy of each database."""
        return bool(self._damaged()) or self.is_copying

    def problems(self) -> list[Problem]:
        """Return what litefs_status shows. The fix is a part of the message, as in the log."""
        obstacle = self._obstacle
        if names := " and ".join(self._damaged()):
            state = obstacle or "The node is replacing it."
            return [Rule.DATABASE_DAMAGED.problem(f"Its copy of {names} is damaged. {state}")]
        if self.is_copying:
            state = obstacle or "The node is copying the database from the primary."
            return [Rule.DATABASE_DAMAGED.problem(f"It has put a damaged database aside. {state}")]
        return []

    def _damaged(self) -> list[str]:
        found = {name for name, starts in self._found.copy().items() if starts == self.starts}
        if refused := self._refused:
            found.add(refused)
        return sorted(found)

    def _refuse(self, name: str, reason: str) -> None:
        if name != self._refused:
            logger.error("%s is damaged: %s", name, reason)
        # Set the time first: the thread reads it as soon as it sees the name.
        self._refused_at = time.monotonic()
        self._refused = name

    # The thread.

    @property
    def _copies(self) -> DamagedDirectory:
        return DamagedDirectory(self._config.data_path)

    def check(self) -> None:
        # Read this first: LiteFS may restart during the check.
        starts = self.starts
        if self._command is not None:
            return
        obstacle = self._prepare_start() if self._is_start_wanted else self._check_running(starts)
        self._set_obstacle(obstacle)
        self._loop.interval = _BUSY_INTERVAL if self.is_damaged and self._logged is None else _INTERVAL

    def _check_running(self, starts: int) -> str | None:
        """Continue a repair while LiteFS runs. Return why that has to wait."""
        report = self._report()
        if not report.is_up or starts == self._restarted:
            return self._obstacle if self.is_damaged else None
        if self._is_second_opinion_due:
            logger.info("LiteFS has repaired the database when it started")
        self._refused = ""
        self._is_second_opinion_due = False
        if self.is_copying:
            return self._finish_copy(report, starts)
        if names := self._damaged():
            return self._restart_replica(names[0], report, starts)
        return None

    def _prepare_start(self) -> str | None:
        """Put damaged databases aside, and let LiteFS start. Return why that has to wait."""
        obstacle = None
        while True:
            invalid = find_invalid_header(self._config.data_path / "dbs")
            name = invalid or self._refused
            if not name:
                break
            if invalid:
                self._refuse(name, "its header is invalid")
            if obstacle := self._find_obstacle(name):
                # LiteFS must not start with an invalid header, because it would delete the database.
                if invalid or time.monotonic() < self._refused_at + _RETRY:
                    return obstacle
                break
            self._attempts.append(time.monotonic())
            self._copies.put_aside(name)
            logger.warning("moved the damaged %s to %s, copying it from the primary", name, self._copies.directory)
            self._refused = ""
            self._is_second_opinion_due = False
            self.is_copying = True
        self.is_copying = exists(self._copies.marker)
        self._command = self._config.litefs_as_replica if self.is_copying else self._config.litefs
        self._wake()
        return obstacle

    def _restart_replica(self, name: str, report: MountReport, starts: int) -> str | None:
        """Restart LiteFS so that it checks the database, but only if the database could then be replaced."""
        if report.is_primary:
            if obstacle := self._as_only_primary():
                return obstacle
            return (
                "No other node has taken over the primary role. "
                f"Start a node that has an undamaged copy. If there is none: {_RESTORE}"
            )
        if obstacle := self._find_obstacle(name):
            return obstacle
        if starts == self.starts and not self._report().is_primary:
            logger.warning("restarting LiteFS to replace the damaged %s", name)
            self._attempts.append(time.monotonic())
            self._restarted = starts
            self._is_second_opinion_due = True
            self._restart()
        return None

    def _finish_copy(self, report: MountReport, starts: int) -> str | None:
        """Restart LiteFS as a node that can become the primary, once it has received all databases."""
        if not report.is_synced:
            return self._find_obstacle(None)
        self._copies.finish()
        logger.info("copied the databases from the primary; you can delete %s", self._copies.directory)
        self._restarted = starts
        self._restart()
        return None

    def _find_obstacle(self, name: str | None) -> str | None:
        """Return why this database cannot be replaced now, and the fix. Without a name, only look for a primary."""
        config = self._config
        if obstacle := self._as_only_primary():
            return obstacle
        answers = call_for_each(config.others, partial(_is_whole_primary, config), 3 * _ANSWER_TIMEOUT)
        if not any(answers.values()):
            return (
                "There is no primary with an undamaged copy. "
                f"Start the other nodes, and run litefs_status there. If none can be the primary: {_RESTORE}"
            )
        if name is None:
            return None
        if missing := self._copies.missing_space(name):
            return f"There is no space for a new copy. Free {math.ceil(missing / 1e6):,} MB in {config.data_path}."
        if time.monotonic() < self._attempts[0] + _PERIOD:
            return (
                "The database was damaged too often within an hour. "
                "Check the disk and the memory, and which programs write to DATA_PATH. Then restart litefs_run."
            )
        return None

    def _as_only_primary(self) -> str | None:
        """Return the obstacle if no other node can ever be the primary."""
        if not self._config.others:
            return f"No other node has a copy. {_RESTORE}"
        return _FIXED_PRIMARY if self._config.primary == self._config.name else None

    def _set_obstacle(self, obstacle: str | None) -> None:
        if obstacle != self._obstacle:
            self._obstacle = obstacle
            self._obstacle_since = time.monotonic()
        if obstacle is None:
            self._logged = None
        elif obstacle != self._logged and time.monotonic() > self._obstacle_since + _PATIENCE:
            self._logged = obstacle
            logger.error("cannot replace the damaged database: %s", obstacle)


def _is_whole_primary(config: SupervisorConfig, name: str) -> bool:
    info = config.peers.find_info(name, _ANSWER_TIMEOUT)
    if info is None or not info.is_primary or read_cluster_id(config.data_path) not in (None, "", info.cluster_id):
        return False
    status = ask_status(config.peers, name, 2 * _ANSWER_TIMEOUT) if config.has_relay else SupervisorStatus()
    return not status.error and not status.damaged
