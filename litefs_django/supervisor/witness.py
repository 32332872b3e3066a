"""Supervisor of a witness: a node that votes in Raft elections and has no data. It runs only the lease process."""

import logging
import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from litefs_django.cluster.peers.control import (
    ControlServer,
    Handler,
    ProgressCallback,
    ask_primary,
    ask_to_accept_loss,
)
from litefs_django.conf.directories import free_space
from litefs_django.health.disk import wanted_space
from litefs_django.health.supervisor_status import SupervisorStatus
from litefs_django.ipc.node_file import HEARTBEAT, NodeFileWriter
from litefs_django.supervisor import last_failure
from litefs_django.supervisor.control_requests import request_stop
from litefs_django.supervisor.os_signals import STOP, SignalQueue
from litefs_django.supervisor.processes.children import ProcessManager
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.processes.output import Output
from litefs_django.supervisor.run_files import RunFiles
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import restart_dead_watches, thread_problems
from litefs_django.supervisor.watches.alerts import start_alerts
from litefs_django.supervisor.watches.failing_disk import FailingDiskWatch
from litefs_django.supervisor.watches.readiness import ReadinessWatch
from litefs_django.system.errors import SupervisorError

logger = logging.getLogger(__name__)


class WitnessSupervisor:
    """Runs a witness. Use it in the main thread only."""

    def __init__(self, config: SupervisorConfig, output: Output) -> None:
        config.set_inheritable(False)
        self._config = config
        self._signals = SignalQueue()
        self._output = output
        self._children = ProcessManager(output)
        self._node_file = NodeFileWriter(config.run_path)
        self._lease = LeaseProcess(config.lease, self._children, self._node_file, self._signals.wake)
        ReadinessWatch(config, self._lease).start_if_needed()
        self._disk = FailingDiskWatch(config.data_path)
        self._disk.probe.start()
        self._disk.start()
        # After the node file, because RunFiles remembers the files that exist now.
        in_use = {self._node_file.path.name: self._create_node_file, config.lease.path.name: self._lease.listen_again}
        self._run_files = RunFiles(config.run_path, in_use)
        handlers: dict[str, Handler] = {
            "status": self._status,
            "promote": self._promote,
            "members": self._lease.change_members,
            "accept_data_loss": lambda request, report: ask_to_accept_loss(config.peers, request["node"], report),
            "stop": partial(request_stop, config.name),
        }
        self._alerts = start_alerts(config, self._children)
        if self._alerts is not None:
            handlers = self._alerts.extend_handlers(handlers)
        # Last, because other threads call the handlers from now on.
        self._control = ControlServer(config.run_path, handlers)
        self._run_files.add_in_use(self._control.path, self._control.listen_again)

    def _create_node_file(self) -> None:
        self._node_file.create_again()
        self._lease.kill()

    def run(self) -> int:
        """Run until SIGTERM or SIGINT, or until the lease process refuses to start. Return the exit code."""
        logger.info("%s is a witness", self._config.name)
        failure = None
        recovery = last_failure.Recovery()
        try:
            while STOP.isdisjoint(self._signals.wait(HEARTBEAT)):
                self._beat()
                self._run_files.restore()
                self._lease.ensure_running()
                recovery.update(is_running=True)
        except SupervisorError as error:
            logger.error(str(error))
            failure = error
        logged = ""
        for status in self._lease.stop():
            if status != logged:
                logged = status
                logger.info(status)
            self._signals.wait(HEARTBEAT)
            self._beat()
        self._control.close()
        self._node_file.close()
        self._output.close(timeout=0.5)
        if failure is None:
            return 0
        last_failure.record(self._output.explain(failure))
        return 1

    def _beat(self) -> None:
        self._node_file.beat()
        self._children.reap()
        restart_dead_watches()
        if self._alerts is not None:
            self._alerts.run_senders()

    def _status(self, request: Mapping[str, Any], report: ProgressCallback) -> dict[str, Any]:
        problems = [*self._disk.problems(), *self._run_files.problems(), *thread_problems()]
        status = SupervisorStatus(node=self._config.name, time=time.time(), problems=problems)
        if not self._disk.problem:  # reading a disk that fails could hang
            data_path = self._config.data_path
            status = replace(status, free_space=free_space(data_path), wanted_space=wanted_space(data_path))
        return asdict(status) | {"lease": self._lease.status_json()}

    def _promote(self, request: Mapping[str, Any], report: ProgressCallback) -> str:
        primary = self._lease.find_holder()
        if primary is None:
            raise SupervisorError("There is no primary now. litefs_status shows the reason.")
        return ask_primary(self._config.peers, primary, str(request.get("node")), report)
