"""Switchover when the primary's application hangs: the other nodes forward each write to it.

A busy server can look like one that hangs. With these rules, a wrong decision does no harm:

- A server that has stopped answering may only be slow: its requests wait in a queue. A planned switchover loses no
  write, and the requests in progress continue on this node or are forwarded.
- A request that has committed a part of its changes could not continue. So there is more time while one exists. With
  a single thread, one such request looks like a hang.
- While another process writes, for instance a migration, all threads may wait for it.
- A server that is stopped in the middle of a commit (SIGSTOP) could still acknowledge it. So the switchover fails, and
  `failing_writes.py` restarts LiteFS.
- If the applications of the other nodes do not answer either, a switchover would not help.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress

from litefs_django._litefs import unfinished_requests
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.processes.application import ApplicationProcess
from litefs_django._litefs.supervisor.processes.children import ChildProcess
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches.switchover_watch import SwitchoverWatch
from litefs_django._litefs.system.file_lock import find_holder, writer_lock_path
from litefs_django._litefs.system.threads import call_for_each

# Seconds without an answer after which the application hangs.
TIMEOUT = 8.0
# The same while a request has committed a part of its changes. gunicorn kills a worker with one thread after that time.
TIMEOUT_OF_UNFINISHED = 30.0
_ANSWER_TIMEOUT = 2.0
_RELOAD_TIME = 60.0  # seconds that a server has to load the project again
_PAUSE = 300.0  # seconds between two switchovers

logger = logging.getLogger(__name__)


class ApplicationWatch(SwitchoverWatch):
    """Asks this node's application server for its health."""

    name = "application-watch"

    def __init__(
        self,
        config: SupervisorConfig,
        switchovers: SwitchoverCoordinator,
        litefs: LiteFSProcess,
        app: ApplicationProcess,
    ) -> None:
        super().__init__(config, switchovers, litefs)
        self._app = app
        self._server: ChildProcess | None = None
        self._last_answer: float | None = None  # since this server has started and this node is the primary
        self._not_before = 0.0

    def allow_reload(self) -> None:
        """Call this when the server has received a signal, after which it may load the project again."""
        self._not_before = max(self._not_before, time.monotonic() + _RELOAD_TIME)

    def check(self) -> None:
        server = self._app.application
        if server is None or not server.is_running or not self._may_switch_over:
            self._server = None
            return
        if server is not self._server:
            self._server, self._last_answer = server, None
        status = self._ask(self._config.name, "liveness", TIMEOUT)
        if status is not None:
            if status == 404 and self._last_answer is None:
                logger.warning(
                    "The server does not use LiteFSMiddleware. If MIDDLEWARE contains it, the server has other "
                    "settings than litefs_run, and maybe another database. Look for DJANGO_SETTINGS_MODULE in the "
                    "server's configuration."
                )
            self._last_answer = time.monotonic()
            self._logged.clear()
        elif self._is_hanging(server) and self._switch_over("application not responding", self._answering_nodes):
            self._not_before = time.monotonic() + _PAUSE

    def _is_hanging(self, server: ChildProcess) -> bool:
        now = time.monotonic()
        if (
            self._last_answer is None
            or now < self._not_before
            or self._switchovers.is_stopping
            or not server.is_running
        ):
            return False
        timeout = TIMEOUT_OF_UNFINISHED if unfinished_requests.exist(self._config.run_path) else TIMEOUT
        return now - self._last_answer >= timeout and not self._is_other_process_writing(server)

    def _is_other_process_writing(self, server: ChildProcess) -> bool:
        for database in self._config.databases:
            holder = find_holder(writer_lock_path(self._config.run_path, database))
            with suppress(ProcessLookupError):
                if holder is not None and os.getpgid(holder) != server.pid:
                    return True
        return False

    def _answering_nodes(self) -> list[str]:
        """Return the other nodes whose application is ready. Raise SupervisorError if there are none."""
        others = [name for name in self._config.others if name in self._config.applications]
        found = call_for_each(others, lambda name: self._ask(name, "readiness", _ANSWER_TIMEOUT), _ANSWER_TIMEOUT)
        names = [name for name in others if found.get(name) == 200]
        if not names:
            raise SupervisorError("No other node's application is ready.")
        return names
