"""Requests to the control socket of a node with data. A witness has its own (witness.py)."""

import logging
import os
import signal
import time
from collections.abc import Mapping
from concurrent.futures import wait
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from litefs_django.backup.status_file import read_json
from litefs_django.cluster.peers.control import (
    CATCH_UP_TIMEOUT,
    Handler,
    ProgressCallback,
    ask_node,
    ask_to_accept_loss,
)
from litefs_django.cluster.replication import unreplicated
from litefs_django.cluster.standby.received_file import State
from litefs_django.conf.directories import free_space
from litefs_django.health import interrupted_tasks
from litefs_django.health.disk import wanted_space
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.ipc import overload, unstarted_jobs
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.litefs.transaction_files import last_write_time
from litefs_django.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django.supervisor.primary_change.cycle import Cycle
from litefs_django.supervisor.primary_change.history import PrimaryHistory
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.directories import SharedDirectories
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.processes.on_primary import OnPrimaryCommands
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.processes.worker_replacement import WorkerReplacement
from litefs_django.supervisor.run_files import RunFiles
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watches.backup_delays import BackupDelayWatch
from litefs_django.supervisor.watches.node_health import NodeHealth
from litefs_django.system.errors import LiteFSError, SupervisorError
from litefs_django.system.file_lock import is_migrating
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for
from litefs_django.version import __version__

logger = logging.getLogger(__name__)

_REPORT_INTERVAL = 2.0  # seconds
_ANSWER_TIMEOUT = 1.0
_POLL_INTERVAL = 0.05


@dataclass(frozen=True, kw_only=True)
class ControlRequests:
    """Handlers for ControlServer, which calls them in threads."""

    config: SupervisorConfig
    litefs: LiteFSProcess
    app: ApplicationProcess
    workers: WorkerReplacement
    switchovers: SwitchoverCoordinator
    output: Output
    primary_history: PrimaryHistory
    primary_commands: OnPrimaryCommands
    health: NodeHealth
    cycle: Cycle
    run_files: RunFiles
    directories: SharedDirectories
    backup: BackupDelayWatch | None
    start_time: float = field(default_factory=time.monotonic)

    def handlers(self) -> dict[str, Handler]:
        handlers: dict[str, Handler] = {
            "status": self._status,
            "report": self.health.reports.receive,
            **self.directories.handlers(),
            "promote": self._promote,
            "keep_role": lambda request, report: self.cycle.keep_role(),
            "leaving": lambda request, report: self.primary_history.expect_change(request["node"], request["defect"]),
            "check": self._check,
            "stop": partial(request_stop, self.config.name),
            "reload": lambda request, report: self.app.request_reload(),
            "commands": lambda request, report: self.primary_commands.are_running,
            "starts_jobs": lambda request, report: self.switchovers.starts_jobs(),
            "job_claim": lambda request, report: unstarted_jobs.find_state(self.config.run_path, str(request["token"])),
            "members": self.litefs.lease.change_members,
            "accept_data_loss": self._accept_data_loss,
        }
        if server := self.health.server:
            handlers["unreachable"] = lambda request, report: server.add_complaint()
        return handlers

    def _status(self, request: Mapping[str, Any], report: ProgressCallback) -> dict[str, Any]:
        config = self.config
        mount = self.litefs.mount_report
        application = self.app.application
        # Reading a disk that fails could hang.
        has_no_disk = bool(self.health.disk.problem)
        # The status is also needed while LiteFS is down.
        positions = config.find_positions(config.name, _ANSWER_TIMEOUT) or {}
        status = SupervisorStatus(
            node=config.name,
            serves=mount.is_up,
            synced=mount.is_synced,
            role=mount.role,
            primary=config.name if mount.is_primary else mount.primary,
            is_chosen=self.cycle.chosen_at is not None,
            hands_over_in=self.cycle.waits,
            generation=self.litefs.generation,
            synchronous_mode=config.settings.get('LITEFS["SYNCHRONOUS_MODE"]'),
            refuses_writes=mount.is_primary and self.health.standby_state is State.REFUSING,
            positions={name: str(position) for name, position in positions.items()},
            written_at=None if has_no_disk else last_write_time(config.data_path, positions),
            application=application.pid if application is not None and application.is_running else None,
            migrating=is_migrating(config.run_path, config.databases),
            orphans_lock=str(self.primary_commands.orphans_lock or ""),
            free_space=None if has_no_disk else free_space(config.data_path),
            problems=[
                *self.health.problems(),
                *self.primary_commands.problems(),
                *self.run_files.problems(),
                *self.directories.problems(),
                *self.health.reports.problems(),
                *([] if has_no_disk else interrupted_tasks.problems(config.data_path)),
            ],
            failing_servers=self.health.confirm_failing_servers(),
            overload=overload.read(config.run_path),
            held=self.health.reports.is_server_held,
            scheduled_runs=self.health.reports.scheduled_runs,
            wanted_space=0 if has_no_disk else wanted_space(config.data_path),
            unreplicated=() if has_no_disk else unreplicated.find(config.data_path),
            damaged=self.litefs.repair.is_damaged,
            stopping=self.switchovers.is_stopping,
            uptime=time.monotonic() - self.start_time,
            restarts=self.litefs.restarts,
            primary_changes=self.primary_history.changes,
            seconds_without_primary=self.primary_history.seconds_without,
            unplanned_changes=() if self.switchovers.is_stopping else self.primary_history.unplanned,
            time=time.time(),
            version=__version__,
            backup=read_json(config.run_path),
            backup_delays=self.backup.delays if self.backup else {},
            events=list(self.output.events),
        )
        return asdict(status) | {"lease": self.litefs.lease.status_json()}

    def _promote(self, request: Mapping[str, Any], report: ProgressCallback) -> str:
        """Run a switchover, and log its steps. If an admin has chosen the node, it keeps the role afterwards."""

        def log_and_report(text: str) -> None:
            logger.info(text)
            report(text)

        name = str(request.get("node"))
        is_automatic = bool(request.get("automatic"))
        is_forwarded = bool(request.get("forwarded"))
        try:
            catch_up = float(request.get("catch_up", CATCH_UP_TIMEOUT))
            result = self.switchovers.promote(
                name, log_and_report, catch_up=catch_up, is_forwarded=is_forwarded, is_automatic=is_automatic
            )
        except LiteFSError as error:
            logger.error(str(error))
            raise
        logger.info(result, extra=AS_EVENT)
        if request.get("migrates"):
            self.cycle.migrated_at = time.monotonic()
        if not is_automatic:
            self._let_keep_role(name, report)
        return result

    def _accept_data_loss(self, request: Mapping[str, Any], report: ProgressCallback) -> str:
        name = str(request["node"])
        if name != self.config.name:
            return ask_to_accept_loss(self.config.peers, name, report)
        result = self.litefs.lease.accept_data_loss(name, report)
        self.cycle.keep_role()
        return result

    def _let_keep_role(self, name: str, report: ProgressCallback) -> None:
        if name == self.config.name:
            self.cycle.keep_role()
            return
        try:
            ask_node(self.config.peers, name, "keep_role", timeout=2 * _REPORT_INTERVAL)
        except SupervisorError:
            report(f"{name} did not confirm that it will keep the role. Try again.")

    def _check(self, request: Mapping[str, Any], report: ProgressCallback) -> bool:
        """Prepare for the primary role. Return True if a database is damaged, or if its check fails."""
        # As the primary, this node would have to replace them all at once, and its visitors would wait.
        while not wait_for(lambda: not self.workers.is_pending, _REPORT_INTERVAL, _POLL_INTERVAL):
            if self.litefs.mount_report.is_primary or not self.litefs.mount_report.has_primary:
                break
            report(f"waiting for {self.config.name} to replace its workers")
        checking = run_in_thread(self.health.check_databases)
        while True:
            wait([checking], _REPORT_INTERVAL)
            # With a disk that hangs, the check would never end.
            if checking.done() or self.health.disk.problem:
                break
            report(f"waiting for {self.config.name} to check its databases")
        if checking.done() and (error := checking.exception()):
            logger.error("Cannot check the databases", exc_info=error)
            report(f"{self.config.name} cannot check its databases, so they count as damaged: {error}")
            # The primary would ignore an error response (SwitchoverCoordinator._finds_damage).
            return True
        return self.litefs.repair.is_damaged


def request_stop(name: str, request: Mapping[str, Any], report: ProgressCallback) -> str:
    os.kill(os.getpid(), signal.SIGTERM)
    return f"{name} is stopping."
