"""Run a node: start LiteFS, sync, migrate, run the application, stop.

The main loop never blocks for longer than HEARTBEAT. Each pass restarts what has exited, then advances the generator
`_run_node`, which yields the node's status. The supervisor logs each change of the status.
"""

import logging
import signal
import time
from collections.abc import Callable, Generator
from enum import IntEnum, auto
from functools import partial

from litefs_django.cluster.peers.control import ControlServer, Handler
from litefs_django.cluster.standby.received_file import NAME as RECEIVED_FILE
from litefs_django.cluster.standby.received_file import ReceivedFileWriter
from litefs_django.conf.settings import endpoint
from litefs_django.ipc import readers_file, write_counters
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.ipc.node_file import HEARTBEAT, NodeFileWriter
from litefs_django.supervisor import last_failure
from litefs_django.supervisor.commit_locks import CommitLocks
from litefs_django.supervisor.control_requests import ControlRequests
from litefs_django.supervisor.os_signals import FORWARDED, STOP, SignalQueue
from litefs_django.supervisor.primary_change.clean_stop import LITEFS_TIME, CleanStop
from litefs_django.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django.supervisor.primary_change.cycle import Cycle
from litefs_django.supervisor.primary_change.history import PrimaryHistory
from litefs_django.supervisor.primary_change.survey import Survey
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.children import ChildProcess, ProcessManager, RestartedProcess
from litefs_django.supervisor.processes.directories import SharedDirectories
from litefs_django.supervisor.processes.first_sync import wait_until_synced
from litefs_django.supervisor.processes.lease_process import NAME as LEASE_PROCESS
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.processes.on_primary import OnPrimaryCommands
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.processes.secret_keys import SecretKeys
from litefs_django.supervisor.processes.worker_replacement import WorkerReplacement
from litefs_django.supervisor.run_files import RunFiles
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import restart_dead_watches
from litefs_django.supervisor.watches.alerts import start_alerts
from litefs_django.supervisor.watches.backup_delays import BackupDelayWatch
from litefs_django.supervisor.watches.fence import Fence
from litefs_django.supervisor.watches.node_health import NodeHealth
from litefs_django.supervisor.watches.readiness import ReadinessWatch
from litefs_django.system import host_names
from litefs_django.system.errors import LiteFSError, SupervisorError

logger = logging.getLogger(__name__)

_LAST_UPLOAD = 5.0  # seconds for the backup process, after LiteFS has stopped


class _StopRequested(Exception):
    """SIGTERM or SIGINT was received."""


class _Stage(IntEnum):
    """The progress of `_run_node`, which only moves forward. It tells `_tick` which processes to keep running."""

    STARTING = auto()
    SERVING = auto()  # the `--on-primary` commands run only in this stage
    DRAINING = auto()  # and until the application has stopped
    STOPPING_LITEFS = auto()
    STOPPING_LEASE = auto()


class Supervisor:
    """Runs a node with data. Use it in the main thread only.

    The constructor creates the shared files and starts the threads. `run` starts the processes.
    """

    def __init__(self, config: SupervisorConfig, output: Output) -> None:
        config.set_inheritable(False)
        self._config = config
        self._signals = SignalQueue()
        self._output = output
        self._stage = _Stage.STARTING
        self._shortage = ""  # the error that `_tick` has logged last
        self._failure: Exception | None = None  # why `_run_node` has ended, unless that was requested
        self._recovery = last_failure.Recovery()
        wake = self._signals.wake

        # The processes, and the files that they share. Each part gets only parts that stand above it.
        children = ProcessManager(output)
        self._children = children
        self._node_file = NodeFileWriter(config.run_path, config.litefs_address)
        readers_file.reset(config.run_path)
        commit_locks = CommitLocks(config.run_path, config.databases)
        self._lease = LeaseProcess(config.lease, children, self._node_file, wake)
        self._litefs = LiteFSProcess(config, children, self._node_file, commit_locks, wake, self._lease)
        # If the fence used the switchover's CommitLocks, the end of a switchover would release the fence's locks.
        fence_locks = CommitLocks(config.run_path, config.databases)
        self._fence = Fence(config.lease.ttl, fence_locks, self._node_file, self._litefs).start()
        self._backup = RestartedProcess("backup", config.backup, children) if config.backup else None
        self._directories = SharedDirectories(config, children)
        self._app = ApplicationProcess(config, children, self._litefs)
        self._workers = WorkerReplacement(config, self._litefs, self._app)
        self._secret_keys = SecretKeys(config, self._litefs)
        ReadinessWatch(config, self._lease, self._app).start_if_needed()
        host_names.resolve_in_advance(endpoint(url)[0] or "" for url in config.urls.values())
        self._primary_commands = OnPrimaryCommands(config, children, self._litefs)
        self._received = ReceivedFileWriter(config.run_path)
        for database in config.databases:
            write_counters.reset(write_counters.writes_path(config.run_path, database))

        # The watches, and the parts that change the primary.
        health = NodeHealth(config, self._litefs, self._app, self._received, self._node_file)
        self._primary_history = PrimaryHistory(config.name)
        survey = Survey(config, self._litefs, health)
        self._switchovers = SwitchoverCoordinator(survey, commit_locks, self._primary_commands)
        self._clean_stop = CleanStop(config, self._switchovers, self._litefs, commit_locks, wake)
        # RunFiles remembers the files that exist now, so all parts that create one come before it.
        self._run_files = self._make_run_files()
        cycle = Cycle(survey, self._switchovers)

        # The control socket comes last, because other threads call the handlers as soon as it exists.
        handlers = self._make_handlers(health, cycle)
        self._alerts = start_alerts(config, children)
        if self._alerts is not None:
            handlers = self._alerts.extend_handlers(handlers)
        self._control = ControlServer(config.run_path, handlers)
        self._run_files.add_in_use(self._control.path, self._control.listen_again)

        self._litefs.repair.start()
        health.start()
        # After `health`, because the cycle wakes its probes.
        cycle.start()

    def _make_handlers(self, health: NodeHealth, cycle: Cycle) -> dict[str, Handler]:
        requests = ControlRequests(
            config=self._config,
            litefs=self._litefs,
            app=self._app,
            workers=self._workers,
            switchovers=self._switchovers,
            output=self._output,
            primary_history=self._primary_history,
            primary_commands=self._primary_commands,
            health=health,
            cycle=cycle,
            run_files=self._run_files,
            directories=self._directories,
            backup=BackupDelayWatch(self._config, self._litefs).start() if self._config.backup else None,
        )
        return requests.handlers() | self._secret_keys.handlers()

    def _make_run_files(self) -> RunFiles:
        """Return RunFiles that restart LiteFS after replacing a shared file: only then do connections map it again."""

        def restarting(create: Callable[[], None]) -> Callable[[], None]:
            def create_and_restart() -> None:
                create()
                self._litefs.kill()
                self._lease.kill()

            return create_and_restart

        shared: dict[str, Callable[[], None]] = {
            self._node_file.path.name: self._node_file.create_again,
            self._config.lease.path.name: self._lease.listen_again,
            RECEIVED_FILE: self._received.create_again,
            readers_file.NAME: partial(readers_file.reset, self._config.run_path),
        }
        for database in self._config.databases:
            path = write_counters.writes_path(self._config.run_path, database)
            shared[path.name] = partial(write_counters.reset, path)
        return RunFiles(self._config.run_path, {name: restarting(create) for name, create in shared.items()})

    def run(self) -> int:
        """Run the node until it stops. Return the exit code."""
        statuses = self._run_node()
        logged = ""
        try:
            status = next(statuses)
            while True:
                if status != logged:
                    logged = status
                    # While the application runs, the status is this node's role. Other ones are only steps.
                    logger.info(status, extra=AS_EVENT if self._app.is_serving else None)
                try:
                    interruption = self._tick()
                except Exception as error:
                    if self._switchovers.is_stopping:
                        raise
                    interruption = error
                # An interruption is raised inside `_run_node`, which then goes on with the steps of a stop.
                status = statuses.throw(interruption) if interruption else next(statuses)
        except StopIteration as end:
            self._control.close()
            self._node_file.close()
            self._output.close(timeout=0.5)
            if self._failure is not None:
                last_failure.record(self._output.explain(self._failure))
            return int(end.value)

    def _run_node(self) -> Generator[str, None, int]:
        """Go through the states of the node, from its start to its stop. Yield the status. Return the exit code."""
        code: int | None = None
        try:
            is_synced = yield from wait_until_synced(self._config, self._litefs)
            # Before the migrations, which may encrypt data with the key.
            yield from self._secret_keys.check()
            if is_synced and self._config.restore:
                yield from self._app.restore()
            # Only now: a file that the site wrote before the restore would make the cluster look as if it had data.
            yield from self._directories.mount()
            if self._config.migrate:
                # If the copy lacks migrations, this waits for a primary.
                yield from self._app.migrate()
            if not is_synced and not self._litefs.mount_report.is_synced:
                logger.warning("there is no primary, serving reads from this node's copy")
            self._stage = _Stage.SERVING
            code = yield from self._app.run_application()
            if code:
                self._failure = SupervisorError(f"The application has exited with code {code}.")
        except _StopRequested:
            yield from self._let_work_finish()
        except LiteFSError as error:
            logger.error(str(error))
            self._failure = error
            code = 1
        except Exception as error:
            # Even a bug must not leave a mount and an application behind.
            logger.exception("internal error, shutting down")
            self._failure = SupervisorError(f"Internal error: {error!r}")
            code = 1
        yield from self._stop(f"litefs_run failed with exit code {code}" if code else "")
        return self._app.exit_code if code is None else code

    def _let_work_finish(self) -> Generator[str]:
        """Delay a requested stop. A second signal or an error ends the delay."""
        try:
            yield from self._clean_stop.let_work_finish()
        except _StopRequested:
            pass
        except Exception:
            logger.exception("cannot wait for the running views and tasks")

    def _stop(self, defect: str) -> Generator[str]:
        """Stop the node within STOP_TIMEOUT. DESIGN.md explains the steps."""
        deadline = time.monotonic() + self._config.stop_timeout
        yield from self._drain()
        yield from self._clean_stop.step_down((deadline - time.monotonic()) / 2, defect)
        self._node_file.mark_server_ending()
        if self._app.child is not None:
            yield from self._stop_processes(self._app.child, deadline=deadline - LITEFS_TIME)
        yield from self._directories.stop()
        self._stage = _Stage.STOPPING_LITEFS
        yield from self._clean_stop.stop_litefs(deadline)
        self._fence.stop(timeout=None)
        self._stage = _Stage.STOPPING_LEASE
        yield from self._lease.stop()
        if self._backup is not None:
            yield from self._backup.stop_within(_LAST_UPLOAD, "storing the last transactions in the backup")

    def _drain(self) -> Generator[str]:
        """Stop the `--on-primary` commands, and serve requests for DRAIN_TIME while the health checks fail."""
        start = time.monotonic()
        self._switchovers.is_stopping = True
        self._node_file.mark_stopping()
        self._stage = _Stage.DRAINING
        commands = self._primary_commands.children
        yield from self._stop_processes(*commands, deadline=start + self._config.command_timeout)
        yield from self._clean_stop.let_jobs_finish(deadline=start + self._config.command_timeout)
        yield from self._clean_stop.let_views_finish(deadline=start + self._config.command_timeout)
        while self._app.is_serving and time.monotonic() < start + self._config.drain_time:
            yield f'waiting for load balancers to use other nodes (LITEFS["DRAIN_TIME"]: {self._config.drain_time:g} s)'

    def _stop_processes(self, *children: ChildProcess, deadline: float) -> Generator[str]:
        """Send SIGTERM, and SIGKILL at `deadline`."""
        while alive := [child for child in children if not child.is_gone]:
            for child in alive:
                child.stop(deadline - time.monotonic())
            yield f"stopping {', '.join(child.name for child in alive)}"

    def _handle_signal(self, number: int) -> None:
        """Forward a signal to the server; SIGHUP only after litefs_reload has found that the release can start."""
        if number == signal.SIGHUP and self._config.reload:
            self._app.try_new_release()
        else:
            self._forward(number)

    def _forward(self, number: int) -> None:
        """Forward a signal to the server. After SIGHUP, the `--on-primary` commands also load the new code."""
        server = self._app.application
        if server is None:
            return
        self._app.signalled_at = time.monotonic()
        server.send_signal(number)
        if number == signal.SIGHUP:
            self._primary_commands.restart()

    def _tick(self) -> Exception | None:
        """Wait up to HEARTBEAT for an event, then restart what has exited. Return an exception to end `_run_node`."""
        interruption: Exception | None = None
        for number in self._signals.wait(HEARTBEAT):
            if number in STOP and not self._switchovers.is_stopping:
                interruption = _StopRequested()
            elif number in FORWARDED:
                self._handle_signal(number)
        if self._app.take_reload_request():
            self._forward(signal.SIGHUP)
        self._node_file.beat()
        exited = self._children.reap()
        if any(child.name == LEASE_PROCESS for child in exited):
            self._fence.record_lease_process_exit()
        try:
            self._ensure_running()
        except SupervisorError as error:
            interruption = None if self._switchovers.is_stopping else error
        except (OSError, RuntimeError) as error:
            # The process is out of descriptors, memory or threads. The next pass retries.
            if str(error) != self._shortage:
                self._shortage = str(error)
                logger.error("cannot check the processes, retrying: %s", error)
        else:
            self._shortage = ""
        restart_dead_watches()
        self._primary_history.update(self._litefs.mount_report, self._litefs.handoff_at)
        self._primary_commands.update(may_run=self._stage is _Stage.SERVING)
        self._node_file.set_has_primary(self._node_file.has_holder)
        self._workers.update(is_stopping=self._switchovers.is_stopping)
        self._app.repeat_skipped_writes(is_stopping=self._switchovers.is_stopping)
        self._recovery.update(is_running=self._app.is_serving)
        return interruption

    def _ensure_running(self) -> None:
        if self._alerts is not None:
            self._alerts.run_senders()
        if self._stage < _Stage.STOPPING_LITEFS:
            self._run_files.restore()
        if self._stage < _Stage.STOPPING_LEASE:
            self._lease.ensure_running()
        if self._stage < _Stage.STOPPING_LITEFS:
            self._litefs.ensure_running()
            self._directories.ensure_running()
            if self._backup is not None:
                self._backup.ensure_running()
