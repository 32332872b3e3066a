"""Reports a worker's overload, logs the stacks of requests that hang, and replaces the worker (DESIGN.md, "Hangs")."""

import faulthandler
import logging
import os
import signal
import sys
import time
import traceback
from collections import Counter, deque
from contextlib import suppress
from types import FrameType
from typing import Any

from django.template.defaultfilters import pluralize

from litefs_django.conf.settings import LiteFSSettings
from litefs_django.db.backends.sqlite3.writing.write_locks import longest_write
from litefs_django.forwarding.wire.slow_responses import Extension
from litefs_django.ipc import overload
from litefs_django.server.admission import Gate
from litefs_django.server.ticket import Ticket
from litefs_django.server.tuning import Tuning
from litefs_django.system.threads import Loop

logger = logging.getLogger("litefs_django.server")

# Seconds that a request has been running.
_MEASURED = 3.0  # by then, the gate knows whether it computes
STUCK = 8.0  # from then on, it can make the health checks fail
SLOW = 30.0  # its stack is logged
HUNG = 90.0  # it can make the worker exit

# So many hung requests make the worker exit.
MANY = 8
_MANY_COMPUTING = 3

_INTERVAL = 1.0  # seconds between two checks
_MEMORY = 60  # checks that the report of an overload covers
_REPORT_EVERY = 5  # checks
# The files and functions that call the site's code in a thread. The first one is asgiref's.
_ENTRIES = {
    ("sync.py", "thread_handler"),
    ("wsgi_response.py", "_call"),
    ("wsgi_response.py", "_produce"),
    ("wsgi_response.py", "_close_result"),
}

_Ages = dict[Ticket, float]


class Watchdog:
    """Checks the running requests of one worker once a second, in its own thread."""

    def __init__(self, gate: Gate, worker: Any, settings: LiteFSSettings | None) -> None:
        self.is_stuck = False  # requests of several views hang, and none completes
        self.refused = 0  # the guard counts the refusals of an overload here
        self._gate = gate
        self._worker = worker
        self._settings = settings
        self._checks = 0
        self._tuning = Tuning()
        # For each check: `refused`, and the seconds that each view has used.
        self._history = deque([(0, Counter[str]())], maxlen=_MEMORY)
        self._due_since: dict[Ticket, float] = {}  # the time since which each request is expected to end
        self._next_log = 0.0
        self._logged: set[Ticket] = set()  # the slow requests of the last warning

    def start(self) -> None:
        # gunicorn aborts a worker whose main thread hangs. faulthandler then prints the stacks, if stderr is open.
        with suppress(OSError, ValueError, RuntimeError):
            faulthandler.enable(sys.__stderr__ or 2)
        if self._settings is not None:
            # With a timeout of 0, gunicorn would wait forever, but this class does not.
            overload.record_worker_timeout(self._settings.run_path, self._worker.cfg.timeout or HUNG)
        Loop("watchdog", self.check, _INTERVAL).start()

    def check(self) -> None:
        now = time.monotonic()
        if not self._worker.alive:
            self._gate.stop_within(self._worker.cfg.graceful_timeout)
        ages = self._update_ages(now)
        silence = now - self._gate.last_response
        waits_for_primary = now < Extension.last_deadline
        self.is_stuck = silence > STUCK and self._is_blocked(ages) and not waits_for_primary
        self._report_overload(ages)

        computing = [ticket for ticket in _older_than(_MEASURED, ages) if self._gate.is_active(ticket)]
        self._tuning.share_gil(len(computing))
        downloads = [ticket for ticket in self._gate.admitted() if ticket.is_download]
        self._tuning.save_memory(len(downloads))

        has_just_responded = silence < 2 * _INTERVAL
        makes_progress = has_just_responded or any(ages[ticket] < SLOW for ticket in computing)
        if makes_progress and self._settings is not None:
            # The supervisor then counts this server as busy if a health check times out.
            overload.record_progress(self._settings.run_path)

        hung = _older_than(HUNG, ages)
        if reason := self._reason_to_replace(hung):
            self._replace_worker(reason, hung)
        else:
            self._log_slow(_older_than(SLOW, ages), now)

    def _update_ages(self, now: float) -> _Ages:
        """Return the seconds for which each request has been expected to end."""
        due_since = {}
        for ticket in self._gate.admitted():
            if ticket.has_slot and not ticket.is_upgrade:
                due_since[ticket] = ticket.began
            elif ticket.has_left():
                # A stream, an async view or an upgraded connection may run forever, but not after its visitor has left.
                due_since[ticket] = self._due_since.get(ticket, now)
        self._due_since = due_since
        return {ticket: now - since for ticket, since in due_since.items()}

    def _is_blocked(self, ages: _Ages) -> bool:
        """Return True if stuck requests of several views have all slots, or if one has the only slot."""
        # Requests that compute take long because they share the processor.
        stuck = [ticket for ticket in _older_than(STUCK, ages) if ticket.has_slot and not self._gate.is_active(ticket)]
        if len(stuck) < self._gate.threads:
            return False
        views = {ticket.view.without_method for ticket in stuck}
        return len(views) > 1 or self._gate.threads == 1

    def _report_overload(self, ages: _Ages) -> None:
        self._checks += 1
        self._history.append((self.refused, self._gate.take_seconds()))
        refused_before, _ = self._history[0]
        refused = self.refused - refused_before
        if not refused or self._settings is None or self._checks % _REPORT_EVERY != 0:
            return
        seconds = sum((used for _, used in self._history), Counter[str]())
        for ticket, age in ages.items():
            seconds.update({ticket.view.name: min(age, _MEMORY * _INTERVAL)})
        slow_views = Counter(ticket.view.name for ticket in _older_than(SLOW, ages))
        overload.record(self._settings.run_path, refused, seconds, slow_views)

    def _log_slow(self, slow: list[Ticket], now: float) -> None:
        if now >= self._next_log and not self._logged.issuperset(slow):
            self._next_log = now + SLOW
            self._logged = set(slow)
            logger.warning("Requests have been running for more than %g s: %s", SLOW, _describe(slow))

    def _reason_to_replace(self, hung: list[Ticket]) -> str | None:
        if len(hung) >= min(MANY, self._gate.threads):
            return "requests hang"
        computing = [ticket for ticket in hung if self._gate.is_active(ticket)]
        if len(computing) >= _MANY_COMPUTING:
            return "requests that hang keep the CPU busy"
        if hung and longest_write() > HUNG:
            return "a request that hangs blocks all writes"
        return None

    def _replace_worker(self, reason: str, hung: list[Ticket]) -> None:
        """On SIGHUP, gunicorn starts new workers at once, and lets the old ones finish their requests."""
        try:
            logger.error("Replacing the worker, because %s: %s", reason, _describe(hung))
        finally:
            if os.getppid() == self._worker.ppid and self._worker.alive:
                os.kill(self._worker.ppid, signal.SIGHUP)
            self._gate.stop_within(self._worker.cfg.graceful_timeout)
            time.sleep(self._worker.cfg.graceful_timeout)
            os._exit(0)  # Python would wait for the threads


def _older_than(seconds: float, ages: _Ages) -> list[Ticket]:
    return [ticket for ticket, age in ages.items() if age > seconds]


def _describe(tickets: list[Ticket]) -> str:
    """Return the views of these requests, and the stacks of all threads that run a request. Equal ones are joined."""
    views = Counter(ticket.view.name for ticket in tickets)
    # A thread that hangs cannot log its own stack (tests/unit/contracts/README.md).
    formatted = [_format_request_stack(frame) for frame in sys._current_frames().values()]
    stacks = Counter(stack for stack in formatted if stack)
    lines = [", ".join(f"{count} of {name}" for name, count in views.most_common())]
    lines += [f"Stack of {count} thread{pluralize(count)}:\n{stack}" for stack, count in stacks.most_common()]
    return "\n".join(lines)


def _format_request_stack(frame: FrameType) -> str:
    """Return the site's part of a stack, or "" if this thread runs no request."""
    calls = traceback.extract_stack(frame)
    for index, call in enumerate(calls):
        if (os.path.basename(call.filename), call.name) in _ENTRIES:
            return "".join(traceback.format_list(calls[index + 1 :])).rstrip()
    return ""
