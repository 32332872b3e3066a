"""Reports a worker's overload, logs the stacks of requests that hang, and replaces the worker (DESIGN.md, "Hangs")."""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import sys
import time
import traceback
from collections import Counter, deque
from contextlib import suppress
from itertools import dropwhile, product
from types import FrameType
from typing import Any

from django.template.defaultfilters import pluralize

from litefs_django._litefs import overload
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.system.threads import Loop
from litefs_django.db.backends.sqlite3.writing.write_locks import longest_write
from litefs_django.forwarding.slow_responses import Extension
from litefs_django.server.admission import Gate
from litefs_django.server.ticket import Ticket
from litefs_django.server.tuning import Tuning

logger = logging.getLogger("litefs_django.server")

# Seconds that a request has been running.
_MEASURED = 3.0  # by then, the gate knows whether it computes
STUCK = 8.0
SLOW = 30.0
HUNG = 90.0

MANY = 8  # requests
_MANY_COMPUTING = 3
_INTERVAL = 1.0
_MEMORY = 60  # intervals
_REPORT_EVERY = 5  # intervals
# The functions that call the site's code in a thread.
_ENTRIES = {("sync.py", "thread_handler"), *product(["wsgi_response.py"], ["_call", "_produce", "_close_result"])}


class Watchdog:
    """`is_stuck` is True while requests of several views hang, and none completes. The guard increments `refused`."""

    def __init__(self, gate: Gate, worker: Any, settings: LiteFSSettings | None) -> None:
        self.is_stuck = False
        self.refused = 0
        self._gate = gate
        self._worker = worker
        self._settings = settings
        self._checks = 0
        self._tuning = Tuning()
        self._history = deque([(0, Counter[str]())], maxlen=_MEMORY)  # `refused`, and the time of each view
        self._due_since: dict[Ticket, float] = {}
        self._next_log = 0.0
        self._logged: set[Ticket] = set()

    def start(self) -> None:
        # gunicorn aborts a worker whose main thread hangs.
        with suppress(OSError, ValueError, RuntimeError):
            faulthandler.enable(sys.__stderr__ or 2)
        Loop("watchdog", self.check, _INTERVAL).start()

    def check(self) -> None:
        now = time.monotonic()
        if not self._worker.alive:
            self._gate.stop_within(self._worker.cfg.graceful_timeout)
        # The others may run forever, but not after their visitors have left.
        self._due_since = {
            ticket: ticket.began if _owes_response(ticket) else self._due_since.get(ticket, now)
            for ticket in self._gate.admitted()
            if _owes_response(ticket) or ticket.has_left()
        }
        ages = {ticket: now - since for ticket, since in self._due_since.items()}
        slow = [it for it, age in ages.items() if age > SLOW]
        hung = [it for it, age in ages.items() if age > HUNG]
        # Requests that compute take long because they share the processor.
        stuck = [it for it, age in ages.items() if age > STUCK and it.has_place and not self._gate.is_active(it)]
        silence = now - self._gate.last_response
        places = self._gate.places
        views = {it.view.without_method for it in stuck}
        is_blocked = len(stuck) >= places and (len(views) > 1 or places == 1)
        waits_for_primary = now < Extension.last_deadline
        self.is_stuck = silence > STUCK and is_blocked and not waits_for_primary
        self._report(ages, slow)
        computing = [age for it, age in ages.items() if age > _MEASURED and self._gate.is_active(it)]
        self._tuning.share_gil(len(computing))
        self._tuning.save_memory(sum(ticket.is_download for ticket in self._gate.admitted()))
        is_computing = any(age < SLOW for age in computing)
        if self._settings is not None and (silence < 2 * _INTERVAL or is_computing):
            overload.record_progress(self._settings.run_path)
        if len(hung) >= min(MANY, places):
            self._replace_worker("requests hang", hung)
        elif sum(map(self._gate.is_active, hung)) >= _MANY_COMPUTING:
            self._replace_worker("requests that hang keep the CPU busy", hung)
        elif hung and longest_write() > HUNG:
            self._replace_worker("a request that hangs blocks all writes", hung)
        elif now >= self._next_log and not self._logged.issuperset(slow):
            self._next_log = now + SLOW
            self._logged = set(slow)
            logger.warning("Requests have been running for more than %g s: %s", SLOW, _describe(slow))

    def _report(self, ages: dict[Ticket, float], slow: list[Ticket]) -> None:
        self._checks += 1
        self._history.append((self.refused, self._gate.take_seconds()))
        refused = self.refused - self._history[0][0]
        if refused and self._settings is not None and self._checks % _REPORT_EVERY == 0:
            seconds = sum((each for _, each in self._history), Counter[str]())
            for ticket, age in ages.items():
                seconds.update({ticket.view.name: min(age, _MEMORY * _INTERVAL)})
            overload.record(self._settings.run_path, refused, seconds, Counter(it.view.name for it in slow))

    def _replace_worker(self, reason: str, hung: list[Ticket]) -> None:
        """On SIGHUP, gunicorn starts new workers at once, and lets the old ones finish their requests."""
        try:
            logger.error("Replacing the worker, because %s: %s", reason, _describe(hung))
        finally:
            if os.getppid() == self._worker.ppid and self._worker.alive:
                os.kill(self._worker.ppid, signal.SIGHUP)
            time.sleep(self._worker.cfg.graceful_timeout)
            os._exit(0)  # Python would wait for the threads


def _owes_response(ticket: Ticket) -> bool:
    """Return False for a stream, an async view, and an upgraded connection."""
    return ticket.has_place and not ticket.is_upgrade


def _describe(tickets: list[Ticket]) -> str:
    """Return the views of these requests, and the stacks of all threads that run a request. Equal ones are joined."""
    views = Counter(ticket.view.name for ticket in tickets)
    stacks = Counter(filter(None, map(_format_request_stack, sys._current_frames().values())))
    lines = [", ".join(f"{count} of {name}" for name, count in views.most_common())]
    lines += [f"Stack of {count} thread{pluralize(count)}:\n{stack}" for stack, count in stacks.most_common()]
    return "\n".join(lines)


def _format_request_stack(frame: FrameType) -> str:
    frames = dropwhile(
        lambda it: (os.path.basename(it.filename), it.name) not in _ENTRIES, traceback.extract_stack(frame)
    )
    return "".join(traceback.format_list(list(frames)[1:])).rstrip()
