"""Detects a replica that applies no transactions, whatever the cause (../DESIGN.md, "A replica that stalls")."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from litefs_django.cluster.replication import unreplicated
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.litefs.positions import Positions
from litefs_django.supervisor.other_primary import has_better_server
from litefs_django.supervisor.processes.first_sync import stat_files
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import LiteFSFault, Watch
from litefs_django.system.threads import call_for_each

logger = logging.getLogger(__name__)

# Seconds.
_SILENCE = 3.0  # a primary sends a message every second
_ANSWER_TIMEOUT = 2.0
_PRIMARY_TIMEOUT = 5.0  # a primary that has not answered for this long counts as gone
_CANCELLATION = 10.0  # added to MAX_REPLICATION_WAIT, so that the backend can cancel its own reads first
_MAX_FACTOR = 16  # limits how much the wait grows if restarts do not help

# The files that change while a node receives or applies a large transaction, or saves its unreplicated ones.
_WORK_FILES = ("dbs/*/ltx/*.tmp", "dbs/*/database", f"{unreplicated.DIRECTORY}/**/*")


@dataclass(frozen=True, slots=True)
class _Standstill:
    """This node has had these positions `since` then, while the primary had others."""

    positions: Positions
    since: float


class StalledReplicaWatch(Watch):
    """Compares a silent replica with the primary. Calls `publish` with True while visitors should use other nodes."""

    name = "stall-watch"

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess, publish: Callable[[bool], None]) -> None:
        self._config = config
        self._litefs = litefs
        self._publish = publish
        self._is_stalled = False  # the last value for `publish`
        self._standstill: _Standstill | None = None
        self._primary_seen_at = 0.0
        self._work: object = None  # the last result of `_read_work`
        self._worked_at = 0.0  # when that or the positions last changed
        self._wait_factor = 1  # doubles with each restart during one stall
        self._fault = LiteFSFault()

    @property
    def fault(self) -> str:
        """The reason to restart the running LiteFS; "" if there is none."""
        return self._fault.reason_in(self._litefs.generation)

    def check(self) -> None:
        # A request for a restart holds for one check. The next one has to find the stall again.
        self._fault = LiteFSFault()
        generation = self._litefs.generation
        report = self._litefs.mount_report
        if not report.is_up:
            return
        if report.is_primary or time.monotonic() < report.heard_at + _SILENCE:
            self._end_stall()
            return
        # Ask the primary first. Otherwise, a write between the two requests would make this node seem behind.
        wanted = self._ask_primary()
        positions = self._config.find_positions(self._config.name, _ANSWER_TIMEOUT)
        if positions is None:
            return
        now = time.monotonic()
        if wanted is None:
            if now > self._primary_seen_at + _PRIMARY_TIMEOUT:
                self._handle_no_primary(now - report.heard_at)
            return
        self._primary_seen_at = now
        if wanted.items() <= positions.items():
            self._end_stall()
        elif self._standstill is None or positions != self._standstill.positions:
            self._standstill = _Standstill(positions, since=now)
            self._worked_at = now
        else:
            self._handle_standstill(self._standstill, generation, now)

    def _handle_no_primary(self, silent_for: float) -> None:
        """Fail the health checks if another node serves current data."""
        if silent_for > max(self._config.max_lag, _PRIMARY_TIMEOUT) and has_better_server(self._config):
            self._begin_stall("this node cannot reach the primary, but another node can")
        else:
            self._end_stall()

    def _begin_stall(self, reason: str) -> None:
        if not self._is_stalled:
            logger.warning("%s, failing the readiness check", reason)
            self._is_stalled = True
            self._publish(True)

    def _handle_standstill(self, standstill: _Standstill, generation: int, now: float) -> None:
        """Fail the health checks after MAX_LAG. Request a restart if no file changes for much longer."""
        reason = f"this replica has applied no transaction for {now - standstill.since:.0f} s"
        if now > standstill.since + self._config.max_lag:
            self._begin_stall(reason)
        work = self._read_work(generation)
        wait = (self._config.max_replication_wait + _CANCELLATION) * self._wait_factor
        if work != self._work:
            self._work = work
            self._worked_at = now
        elif now > self._worked_at + wait:
            self._fault = LiteFSFault(reason, generation)
            self._wait_factor = min(2 * self._wait_factor, _MAX_FACTOR)

    def _end_stall(self) -> None:
        self._standstill = None
        self._wait_factor = 1
        if self._is_stalled:
            logger.info("this replica no longer counts as stalled, passing the readiness check", extra=AS_EVENT)
            self._is_stalled = False
            self._publish(False)

    def _ask_primary(self) -> Positions | None:
        """Return the primary's positions; None if no primary answers."""
        config = self._config

        def ask(name: str) -> Positions | None:
            info = config.peers.find_info(name, _ANSWER_TIMEOUT)
            return config.find_positions(name, _ANSWER_TIMEOUT) if info and info.is_primary else None

        answers = call_for_each(config.others, ask, _ANSWER_TIMEOUT)
        return next((positions for positions in answers.values() if positions is not None), None)

    def _read_work(self, generation: int) -> object:
        """Return a value that changes when LiteFS restarts, and while it works on a large transaction."""
        files = stat_files(self._config.data_path, *_WORK_FILES)
        return generation, {(file.st_size, file.st_mtime_ns) for file in files}
