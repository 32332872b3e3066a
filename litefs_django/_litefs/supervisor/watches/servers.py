"""Health checks of the application servers of all nodes, at their URL."""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http.client import HTTPException

from litefs_django._litefs import overload, unfinished_requests
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.control import ask_node
from litefs_django._litefs.peers.repeated_checks import RepeatedChecks
from litefs_django._litefs.supervisor.processes.application import ApplicationProcess
from litefs_django._litefs.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django._litefs.supervisor.reports import Reports
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watch import Watch
from litefs_django._litefs.system.file_lock import find_holder, is_migrating, writer_lock_path

logger = logging.getLogger(__name__)

# Seconds.
TIMEOUT = 8.0  # without an answer, after which a server fails
TIMEOUT_OF_UNFINISHED = 30.0  # for a request that has committed a part of its changes; gunicorn's default timeout
START_TIME = 30.0  # for a server to load the project
RELOAD_TIME = 60.0
_INTERVAL = 4.0
_SHORT_INTERVAL = 1.0
_PROMPT = 2.0  # only a faster response tells the time
_COMPLAINT_TIME = TIMEOUT + 2 * _PROMPT  # until the next one, at most


class ServerProbe(Watch):
    """Asks one node's server. With `litefs`, it tells the primary's supervisor each time that this fails."""

    name = "server-probe"

    def __init__(self, config: SupervisorConfig, node: str, litefs: LiteFSProcess | None = None) -> None:
        self.failing_since: float | None = None
        self.fault = ""  # after TIMEOUT, like "has not answered for 9 s (timed out)"
        self.clock: float | None = None  # the server's Unix time minus time.monotonic()
        self._config = config
        self._node = node
        self._checks = RepeatedChecks(config.applications[node], config.https_identity, checks_port=True)
        self._litefs = litefs
        self._error: Exception | None = None

    def ask(self, check: str, timeout: float) -> int | None:
        """Return the status of a health check; None if the server does not answer. Thread-safe."""
        began = time.monotonic()
        try:
            status, headers, _ = self._checks.ask(check, timeout)
            if status >= 500 and (status, headers.get_content_type()) != (503, "application/json"):
                # This comes from a proxy, or from a project that cannot be loaded.
                raise HTTPException(f"status {status}")
        except (OSError, HTTPException) as error:
            self._error = error
            self.clock = None
            return None
        self.failing_since = None
        self.fault = ""
        self._error = None
        if time.monotonic() < began + _PROMPT:
            # uWSGI sends no Date, but Django sets Expires to the current time.
            self._read_clock(headers["Date"] or headers["Expires"] or "")
        return status

    def _read_clock(self, header: str) -> None:
        try:
            timestamp = parsedate_to_datetime(header).timestamp()
        except ValueError:
            return
        # The header has only whole seconds, so take the middle of that second.
        self.clock = timestamp + 0.5 - time.monotonic()

    def is_ready(self, timeout: float) -> bool:
        status = self.ask("readiness", timeout)
        # Without LiteFSMiddleware, the status is 404 or 400.
        return status is not None and status < 500

    def confirm_fault(self, timeout: float) -> None:
        """Ask a failing server again: it may just have started. One that hangs has a request already."""
        if not isinstance(self._error, TimeoutError):
            self.ask("liveness", timeout)

    def check(self) -> None:
        began = time.monotonic()
        status = self.ask("liveness", TIMEOUT)
        if status:
            self._on_answer(status)
        else:
            since = self.failing_since or began
            self.failing_since = since
            self._loop.interval = max(0.0, began + _SHORT_INTERVAL - time.monotonic())
            self._on_silence(time.monotonic() - since)

    def _on_answer(self, status: int) -> None:
        self._loop.interval = _INTERVAL

    def _on_silence(self, seconds: float) -> None:
        if seconds >= TIMEOUT:
            reason = getattr(self._error, "strerror", "") or self._error
            self.fault = f"has not answered for {seconds:.0f} s ({reason})"
        if self._litefs and self._config.has_relay and self._litefs.mount_report.primary == self._node:
            # The node may be down.
            with suppress(SupervisorError):
                ask_node(self._config.peers, self._node, "unreachable", timeout=_PROMPT)


class OwnServerProbe(ServerProbe):
    """Asks this node's server. `is_excused` is True if its fault has a harmless cause (../../DESIGN.md)."""

    def __init__(
        self, config: SupervisorConfig, litefs: LiteFSProcess, app: ApplicationProcess, reports: Reports
    ) -> None:
        super().__init__(config, config.name)
        self.is_excused = True
        self._own_litefs = litefs
        self._app = app
        self._reports = reports
        self._answered_at = 0.0
        self._held_at = 0.0
        self._complaints = 0.0, 0.0  # the times of the first and the last one of a series

    def add_complaint(self) -> None:
        """Note that another node has reached this supervisor, but not the server."""
        first, last = self._complaints
        now = time.monotonic()
        if now >= last + _COMPLAINT_TIME:
            first = now
        self._complaints = (first, now)

    @property
    def may_be_unreachable(self) -> bool:
        """True after TIMEOUT of complaints about a server that answers here. A few follow each network failure."""
        first, last = self._complaints
        return last >= first + TIMEOUT and time.monotonic() < last + _COMPLAINT_TIME

    def check(self) -> None:
        # Wake up often on a replica, too: it may have become the primary.
        if self._own_litefs.mount_report.is_primary or time.monotonic() > self._answered_at + _INTERVAL:
            super().check()

    def _on_answer(self, status: int) -> None:
        if status == 404 and not self._answered_at:
            logger.warning(
                "The server does not use LiteFSMiddleware. If MIDDLEWARE contains it, the server has other "
                "settings than litefs_run, and maybe another database. Look for DJANGO_SETTINGS_MODULE in the "
                "server's configuration."
            )
        self._answered_at = time.monotonic()
        self._loop.interval = _SHORT_INTERVAL

    def _on_silence(self, seconds: float) -> None:
        config = self._config
        now = time.monotonic()
        # Complaints count only for a server that answers here.
        self._complaints = (0.0, 0.0)
        if isinstance(self._error, TimeoutError) and overload.has_made_progress(config.run_path, TIMEOUT):
            # The server is only busy. Another primary would get the same load.
            self.failing_since = None
            self.fault = ""
            return
        if self._reports.is_server_held or is_migrating(config.run_path, config.databases):
            self._held_at = now
        self.is_excused = self._has_harmless_cause(seconds, now)
        super()._on_silence(seconds)

    def _has_harmless_cause(self, silent_for: float, now: float) -> bool:
        """Return True if the server is silent for a reason for which the node should keep the role."""
        server = self._app.application
        if server is None:
            return True
        started_at = max(server.start_time, self._held_at)
        is_starting = started_at > self._answered_at and started_at > now - START_TIME
        is_reloading = now < self._app.signalled_at + RELOAD_TIME
        if is_starting or is_reloading:
            return True
        # After a switchover, a request that has committed a part of its changes could not continue.
        if silent_for < TIMEOUT_OF_UNFINISHED and unfinished_requests.exist(self._config.run_path):
            return True
        # All threads of the server may be waiting for that write.
        return self._is_other_process_writing(server.pid)

    def _is_other_process_writing(self, server: int) -> bool:
        for database in self._config.databases:
            holder = find_holder(writer_lock_path(self._config.run_path, database))
            # The holder may just have ended.
            with suppress(ProcessLookupError):
                if holder is not None and os.getpgid(holder) != server:
                    return True
        return False
