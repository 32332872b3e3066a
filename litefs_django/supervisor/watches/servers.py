"""Health checks of the application servers of all nodes, at their URL."""

import logging
import math
import os
import threading
import time
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from functools import partial
from http.client import HTTPException

from litefs_django.cluster.peers.control import ask_node
from litefs_django.cluster.peers.repeated_checks import RepeatedChecks
from litefs_django.ipc import overload, unfinished_requests
from litefs_django.ipc.unfinished_requests import Kind
from litefs_django.supervisor.processes.application import ApplicationProcess
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.reports import Reports
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.supervisor.watches import activity
from litefs_django.system.errors import SupervisorError
from litefs_django.system.file_lock import find_holder, is_migrating, writer_lock_path
from litefs_django.system.threads import run_in_thread

logger = logging.getLogger(__name__)

# Seconds.
TIMEOUT = 8.0  # without an answer, after which a server fails
TIMEOUT_OF_STOP = 3.5  # the same if a signal has stopped one of its processes
START_TIME = 30.0  # for a server to load the project
RELOAD_TIME = 60.0
_STOP_INTERVAL = 1.0  # between two looks at the processes of a silent server
_INTERVAL = 4.0  # between two checks of a server that answers
_PRIMARY_INTERVAL = 1.0  # the same for the primary's own server
_RETRY_INTERVAL = 1.0  # from the start of a failed check to the next one
_MAX_CLOCK_DELAY = 2.0  # the time in a slower response is too inexact
_COMPLAINT_TIMEOUT = 2.0
# A node complains after each failed check. Between two complaints lie at most one check and the delivery of both.
_MAX_COMPLAINT_GAP = TIMEOUT + 2 * _COMPLAINT_TIMEOUT


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthCheckResult:
    """The result of one health check: a `status`, or else an `error`."""

    status: int | None = None
    clock: float | None = None  # the server's Unix time minus time.monotonic(), if the response shows it
    error: str = ""
    has_timed_out: bool = False

    @property
    def is_ready(self) -> bool:
        # Without LiteFSMiddleware, the status is 404 or 400.
        return self.status is not None and self.status < 500


class ServerClient:
    """Requests the health checks of one node's server. Thread-safe."""

    def __init__(self, config: SupervisorConfig, node: str) -> None:
        self._checks = RepeatedChecks(config.applications[node], config.https_identity, should_check_port=True)

    def ask(self, check: str, timeout: float) -> HealthCheckResult:
        began = time.monotonic()
        try:
            status, headers, _ = self._checks.ask(check, timeout)
        except (OSError, HTTPException) as error:
            reason = getattr(error, "strerror", "") or str(error)
            return HealthCheckResult(error=reason, has_timed_out=isinstance(error, TimeoutError))
        if status >= 500 and (status, headers.get_content_type()) != (503, "application/json"):
            # Such a response comes from a proxy, or from a project that cannot be loaded.
            return HealthCheckResult(error=f"status {status}")
        if time.monotonic() >= began + _MAX_CLOCK_DELAY:
            return HealthCheckResult(status=status)
        # uWSGI sends no Date, but Django sets Expires to the current time.
        return HealthCheckResult(status=status, clock=_read_clock(headers["Date"] or headers["Expires"] or ""))


def _read_clock(header: str) -> float | None:
    try:
        timestamp = parsedate_to_datetime(header).timestamp()
    except ValueError:
        return None
    # The header has only whole seconds, so take the middle of that second.
    return timestamp + 0.5 - time.monotonic()


class ServerProbe(Watch):
    """Asks one node's server regularly. Only these checks begin a failure, but an answer to any thread ends it.

    `OwnServerProbe` reacts to the results in its own way.
    """

    name = "server-probe"

    def __init__(self, config: SupervisorConfig, node: str, litefs: LiteFSProcess) -> None:
        self._config = config
        self._node = node
        self._litefs = litefs
        self._client = ServerClient(config, node)
        self._lock = threading.RLock()  # for changes of the following attributes; each can be read without it
        self.failing_since: float | None = None
        self.fault = ""  # after TIMEOUT, like "has not answered for 9 s (timed out)"
        self.clock: float | None = None  # the last `HealthCheckResult.clock` since the last error
        self._has_timed_out = False  # in the last request

    def is_ready(self, timeout: float) -> bool:
        return self._ask("readiness", timeout).is_ready

    def confirm_fault(self, timeout: float) -> None:
        """Ask a failing server again: it may just have started. One that hangs has a request already."""
        if not self._has_timed_out:
            self._ask("liveness", timeout)

    def check(self) -> None:
        began = time.monotonic()
        outcome = self._ask_for_liveness(began)
        if outcome.status is not None:
            self._on_answer(outcome.status)
            return
        self._loop.interval = max(0.0, began + _RETRY_INTERVAL - time.monotonic())
        self._on_silence(outcome, self._begin_failure(began))

    def _ask_for_liveness(self, began: float) -> HealthCheckResult:
        return self._ask("liveness", TIMEOUT)

    def _begin_failure(self, began: float) -> float:
        """Begin a failure at this time, unless there is one. Return its seconds."""
        with self._lock:
            if self.failing_since is None:
                self.failing_since = began
            return time.monotonic() - self.failing_since

    def _on_answer(self, status: int) -> None:
        self._loop.interval = _INTERVAL

    def _on_silence(self, outcome: HealthCheckResult, silent_for: float) -> None:
        """Count the failed check. If the node is the primary, complain to its supervisor."""
        self._update_fault(outcome, silent_for)
        if self._litefs.mount_report.primary == self._node:
            # The node may be down.
            with suppress(SupervisorError):
                ask_node(self._config.peers, self._node, "unreachable", timeout=_COMPLAINT_TIMEOUT)

    def _ask(self, check: str, timeout: float) -> HealthCheckResult:
        outcome = self._client.ask(check, timeout)
        with self._lock:
            self._has_timed_out = outcome.has_timed_out
            if outcome.status is None:
                self.clock = None
            else:
                self._end_failure()
            if outcome.clock is not None:
                self.clock = outcome.clock
        return outcome

    def _update_fault(self, outcome: HealthCheckResult, silent_for: float, timeout: float = TIMEOUT) -> None:
        if silent_for >= timeout:
            with self._lock:
                self.fault = f"has not answered for {silent_for:.0f} s ({outcome.error})"

    def _end_failure(self) -> None:
        with self._lock:
            self.failing_since = None
            self.fault = ""


@dataclass(frozen=True, slots=True)
class _Complaints:
    """The times of the first and the last complaint of a series."""

    first: float
    last: float

    def has_ended(self, now: float) -> bool:
        return now >= self.last + _MAX_COMPLAINT_GAP


class OwnServerProbe(ServerProbe):
    """Asks this node's server. `is_excused` is True if its fault has a harmless cause (../DESIGN.md)."""

    def __init__(
        self, config: SupervisorConfig, litefs: LiteFSProcess, app: ApplicationProcess, reports: Reports
    ) -> None:
        super().__init__(config, config.name, litefs)
        self._app = app
        self._reports = reports
        self._complaints: _Complaints | None = None  # changed under the lock
        # Only the probe's thread changes the rest.
        self.is_excused = True
        self._answered_at = -math.inf
        self._held_at = -math.inf  # the last failed check during a deploy or a migration

    def add_complaint(self) -> None:
        """Note that another node has reached this supervisor, but not the server."""
        with self._lock:
            now = time.monotonic()
            series = self._complaints
            first = now if series is None or series.has_ended(now) else series.first
            self._complaints = _Complaints(first, last=now)

    @property
    def may_be_unreachable(self) -> bool:
        """True after TIMEOUT of complaints about a server that answers here. A few follow each network failure."""
        series = self._complaints
        if series is None or series.has_ended(time.monotonic()):
            return False
        return series.last >= series.first + TIMEOUT

    def check(self) -> None:
        # A replica wakes up as often as a primary, because it may have become one. But it asks less often.
        if self._litefs.mount_report.is_primary or time.monotonic() > self._answered_at + _INTERVAL:
            super().check()

    def _ask_for_liveness(self, began: float) -> HealthCheckResult:
        """Wait as long as a busy server may need. But let a stopped one fail sooner."""
        answer = run_in_thread(partial(self._ask, "liveness", TIMEOUT))
        wait([answer], TIMEOUT_OF_STOP)
        while not answer.done() and (server := self._app.application):
            if activity.has_stopped_process(server.pid):
                self._judge(HealthCheckResult(error="stopped"), self._begin_failure(began), TIMEOUT_OF_STOP)
            wait([answer], _STOP_INTERVAL)
        outcome = answer.result()
        if outcome.status is not None:
            # The answer may have come just before the failure began.
            self._end_failure()
        return outcome

    def _on_answer(self, status: int) -> None:
        is_first_answer = self._answered_at == -math.inf
        if status == 404 and is_first_answer:
            logger.warning(
                "The server does not use LiteFSMiddleware. If MIDDLEWARE contains it, the server has other "
                "settings than litefs_run, and maybe another database. Look for DJANGO_SETTINGS_MODULE in the "
                "server's configuration."
            )
        self._answered_at = time.monotonic()
        self._loop.interval = _PRIMARY_INTERVAL

    def _on_silence(self, outcome: HealthCheckResult, silent_for: float) -> None:
        with self._lock:
            # Complaints count only for a server that answers here.
            self._complaints = None
        if outcome.has_timed_out and overload.has_made_progress(self._config.run_path, TIMEOUT):
            # The server is only busy. Another primary would get the same load.
            self._end_failure()
            return
        self._judge(outcome, silent_for, TIMEOUT)

    def _judge(self, outcome: HealthCheckResult, silent_for: float, timeout: float) -> None:
        config = self._config
        now = time.monotonic()
        if self._reports.is_server_held or is_migrating(config.run_path, config.databases):
            self._held_at = now
        # Set the excuse first: a fault without one starts a handover.
        self.is_excused = self._has_harmless_cause(outcome, silent_for, now)
        self._update_fault(outcome, silent_for, timeout)

    def _has_harmless_cause(self, outcome: HealthCheckResult, silent_for: float, now: float) -> bool:
        """Return True if the server is silent for a reason for which the node should keep the role."""
        server = self._app.application
        if server is None:
            return True
        started_at = max(server.start_time, self._held_at)
        is_starting = started_at > self._answered_at and started_at > now - START_TIME
        is_reloading = now < self._app.signalled_at + RELOAD_TIME
        if is_starting or is_reloading:
            return True
        if self._may_be_busy(outcome, silent_for) and not activity.has_stopped_process(server.pid):
            return True
        # All threads of the server may be waiting for that write.
        return self._is_other_process_writing(server.pid)

    def _may_be_busy(self, outcome: HealthCheckResult, silent_for: float) -> bool:
        """Return True while a slow view may explain the silence. The next primary would get such requests, too."""
        run_path = self._config.run_path
        if unfinished_requests.has_running(run_path, Kind.PAGE, Kind.WRITE, Kind.PARTLY_SAVED):
            return silent_for < overload.read_longest_view(run_path)
        # Other code can keep the GIL, too, or a new worker may be loading the site.
        return outcome.has_timed_out and silent_for < overload.read_worker_timeout(run_path)

    def _is_other_process_writing(self, server: int) -> bool:
        for database in self._config.databases:
            holder = find_holder(writer_lock_path(self._config.run_path, database))
            # The holder may just have ended.
            with suppress(ProcessLookupError):
                if holder is not None and os.getpgid(holder) != server:
                    return True
        return False
