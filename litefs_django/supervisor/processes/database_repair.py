"""Replaces a damaged database by a copy of the primary's. ../DESIGN.md explains the steps."""

import logging
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto

from litefs_django.health.rules import Problem, Rule
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.supervisor.processes.damage_findings import DamageFindings, find_invalid_header
from litefs_django.supervisor.processes.mount_watch import MountReport
from litefs_django.supervisor.processes.repair_obstacles import ObstacleFinder
from litefs_django.supervisor.supervisor_config import Command, SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.atomic_file import sync, write_atomically
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

# Seconds.
_INTERVAL = 1.0  # between two steps
_BUSY_INTERVAL = 0.25  # the same while there is damage
_OBSTACLE_TIMEOUT = 3.0  # until an obstacle is logged: most end with the next election
_RETRY = 60.0  # until a LiteFS that has refused a database is started again: the error may have been temporary


class _Phase(Enum):
    """The phases follow each other in a circle. Only one thread can end each, so they need no lock."""

    STARTED = auto()  # LiteFS may be running; the main loop ends this
    PREPARING = auto()  # LiteFS does not run, so databases may be moved; the repair's thread ends this
    READY = auto()  # LiteFS may start; the main loop ends this


class DatabaseRepair(Watch):
    """Decides when and how LiteFS starts. Its own thread does everything that can block.

    `report` returns the state of the mount of the running LiteFS. `restart` kills LiteFS, and `wake` wakes the main
    loop.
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
        self._config = config
        self._report = report
        self._restart = restart
        self._wake_main_loop = wake
        self._databases = config.data_path / "dbs"
        self._damaged = config.data_path / "damaged"  # the last damaged copy of each database
        # This file exists from before a copy is put aside until the node has all databases again.
        self._marker = self._damaged / ".copying"
        self._phase = _Phase.STARTED
        self.run = 0  # the number of LiteFS's last start; it changes only in the phase READY
        self.findings = DamageFindings()
        # Only the repair's thread changes the rest.
        self.is_copying = False  # True if the last LiteFS was started only to copy databases
        self._obstacles = ObstacleFinder(config, self._damaged)
        self._obstacle: str | None = None
        self._obstacle_since = 0.0
        self._logged_obstacle: str | None = None  # until the repair continues
        self._killed_run = 0  # its mount may still seem to be up
        self._has_restarted_for_damage = False

    # For the main loop.

    def prepare_start(self) -> bool:
        """Return True once LiteFS may start. Call this only while it does not run, and until `take_command`."""
        if self._phase is _Phase.STARTED:
            self._phase = _Phase.PREPARING
            self.wake()
        return self._phase is _Phase.READY

    def take_command(self) -> Command:
        """Return the command with which LiteFS starts now."""
        assert self._phase is _Phase.READY
        # A node that lacks a database must not become the primary.
        command = self._config.litefs_as_replica if self.is_copying else self._config.litefs
        self.findings.begin_log()
        self.run += 1
        self._phase = _Phase.STARTED
        return command

    # For any thread.

    @property
    def is_damaged(self) -> bool:
        """True while this node does not have an undamaged copy of each database."""
        return bool(self.findings.damaged(self.run)) or self.is_copying

    def record_check(self, name: str, run: int, *, is_damaged: bool) -> None:
        """Record the result of a check that began in this run. A restart during the check can cause a mismatch."""
        if not is_damaged:
            self.findings.clear_mismatch(name)
        elif run == self.run:
            is_new = self.findings.record_mismatch(name, run)
            if is_new:
                self.wake()

    def problems(self) -> list[Problem]:
        """Return what litefs_status shows. The fix is a part of the message, as in the log."""
        obstacle = self._obstacle
        if names := " and ".join(self.findings.damaged(self.run)):
            state = obstacle or "The node is replacing it."
            return [Rule.DATABASE_DAMAGED.problem(f"Its copy of {names} is damaged. {state}")]
        if self.is_copying:
            state = obstacle or "The node is copying the database from the primary."
            return [Rule.DATABASE_DAMAGED.problem(f"It has put a damaged database aside. {state}")]
        return []

    # The repair's thread. Each step returns the obstacle that makes it wait, or None.

    def check(self) -> None:
        phase = self._phase
        if phase is _Phase.READY:
            return
        obstacle = self._check_stopped() if phase is _Phase.PREPARING else self._check_running()
        self._record_obstacle(obstacle)
        is_busy = self.is_damaged and self._logged_obstacle is None
        self._loop.interval = _BUSY_INTERVAL if is_busy else _INTERVAL

    def _record_obstacle(self, obstacle: str | None) -> None:
        if obstacle != self._obstacle:
            self._obstacle = obstacle
            self._obstacle_since = time.monotonic()
        if obstacle is None:
            self._logged_obstacle = None
        elif obstacle != self._logged_obstacle and time.monotonic() > self._obstacle_since + _OBSTACLE_TIMEOUT:
            self._logged_obstacle = obstacle
            logger.error("cannot replace the damaged database: %s", obstacle)

    def _check_stopped(self) -> str | None:
        """Put the databases aside with which LiteFS cannot start. Then let it start."""
        while True:
            invalid = find_invalid_header(self._databases)
            if invalid:
                self.findings.record_refusal(invalid, "its header is invalid")
            refusal = self.findings.refusal
            if refusal is None:
                self._allow_start()
                return None
            name = invalid or refusal.database
            if obstacle := self._obstacles.for_replacing(name):
                # LiteFS must not start with an invalid header, because it would delete the database.
                if not invalid and self._is_retry_due():
                    self._allow_start()
                return obstacle
            self._put_aside(name)

    def _is_retry_due(self) -> bool:
        refusal = self.findings.refusal
        return refusal is not None and time.monotonic() >= refusal.at + _RETRY

    def _put_aside(self, name: str) -> None:
        """Move a database away, in place of an earlier copy. LiteFS must not be running. Raise OSError."""
        self._obstacles.record_attempt()
        if exists(self._databases / name):
            self._damaged.mkdir(mode=0o700, exist_ok=True)
            sync(self._damaged.parent)
            with suppress(FileNotFoundError):  # there is no earlier copy
                shutil.rmtree(self._damaged / name)
            write_atomically(self._marker, "")
            (self._databases / name).rename(self._damaged / name)
            sync(self._damaged)
            sync(self._databases)
        logger.warning("moved the damaged %s to %s, copying it from the primary", name, self._damaged)
        self.findings.refusal = None
        self._has_restarted_for_damage = False
        self.is_copying = True

    def _allow_start(self) -> None:
        # The marker outlasts a crash.
        self.is_copying = exists(self._marker)
        self._phase = _Phase.READY
        self._wake_main_loop()

    def _check_running(self) -> str | None:
        """Continue a repair while LiteFS runs."""
        report = self._report()
        if not report.is_up or self.run == self._killed_run:
            return self._obstacle if self.is_damaged else None
        # LiteFS mounts only after it has checked each database.
        if self._has_restarted_for_damage:
            logger.info("LiteFS has repaired the database when it started", extra=AS_EVENT)
        self.findings.refusal = None
        self._has_restarted_for_damage = False
        if self.is_copying:
            return self._finish_copy(report)
        if names := self.findings.damaged(self.run):
            return self._restart_replica(names[0], report)
        return None

    def _restart_replica(self, name: str, report: MountReport) -> str | None:
        """Restart LiteFS so that it checks the database, but only if the database could then be replaced."""
        if report.is_primary:
            return self._obstacles.for_primary()
        if obstacle := self._obstacles.for_replacing(name):
            return obstacle
        # Looking for obstacles can take seconds. LiteFS may have become the primary by now.
        if not self._report().is_primary:
            logger.warning("restarting LiteFS to replace the damaged %s", name)
            self._obstacles.record_attempt()
            self._has_restarted_for_damage = True
            self._kill()
        return None

    def _finish_copy(self, report: MountReport) -> str | None:
        """Restart LiteFS as a node that can become the primary, once it has received all databases."""
        if not report.is_synced:
            return self._obstacles.for_copying()
        sync(self._databases)
        self._marker.unlink(missing_ok=True)
        with suppress(FileNotFoundError):  # an admin has deleted the old copies
            sync(self._damaged)
        logger.info("copied the databases from the primary; you can delete %s", self._damaged, extra=AS_EVENT)
        self._kill()
        return None

    def _kill(self) -> None:
        self._killed_run = self.run
        self._restart()
