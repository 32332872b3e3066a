"""Tells systemd when the node is ready (sd_notify(3)), so that `systemctl restart` returns only then."""

from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.lease_process import LeaseProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.supervisor.watches.servers import ServerClient
from litefs_django.system import systemd

_ANSWER_TIMEOUT = 10.0  # seconds; the first request may load the project


class ReadinessWatch(Watch):
    """A node is ready when it votes, and its server passes the health check. A witness has no `app`."""

    name = "readiness"
    interval = 0.2

    def __init__(self, config: SupervisorConfig, lease: LeaseProcess, app: ApplicationProcess | None = None) -> None:
        self._config = config
        self._lease = lease
        self._app = app
        self._is_awaited = bool(systemd.take_address())

    def start_if_needed(self) -> None:
        """Start the thread if systemd waits for the notification."""
        if self._is_awaited:
            self.start()

    def check(self) -> None:
        if self._is_voting() and self._is_serving():
            systemd.notify("READY=1")
            self.stop()

    def _is_voting(self) -> bool:
        status = self._lease.status()
        never_votes = self._config.primary not in (None, self._config.name)
        return status is not None and (status.votes or never_votes)

    def _is_serving(self) -> bool:
        if self._app is None:
            return True
        if not self._app.is_serving:
            return False
        if self._config.name not in self._config.applications:
            # The node has no URL, so there is no health check to ask.
            return True
        return ServerClient(self._config, self._config.name).ask("readiness", _ANSWER_TIMEOUT).is_ready
