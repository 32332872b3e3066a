"""Clients that write numbers one after the other, and count the results."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from http.client import HTTPConnection, HTTPException
from itertools import count
from urllib.parse import urlsplit

from nodes import Node

# Writers on each node.
WRITERS = 3
# Seconds between two writes of a writer.
INTERVAL = 0.3
# Seconds that a writer waits for a response. A node responds after LITEFS_FORWARDING_TIMEOUT if there is no primary.
RESPONSE_TIMEOUT = 40.0
# Seconds without an acknowledged write that count as an interruption.
INTERRUPTION = 1.0
# The chart shows the last minute.
CHART_SECONDS = 60
# Seconds after a fault in which the writes through the other nodes are counted.
AFTER_FAULT = 10.0
# Seconds after a fault in which a write may still reach the failing node.
IN_FLIGHT = 0.1
SAVED = 201
REFUSED = 503  # nothing was saved
MAYBE_SAVED = 504  # the view may have started on a primary that has failed


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The results of the numbers up to `last` at one moment. Those in `unknown` and `waiting` may be saved or not."""

    last: int
    acknowledged: int
    refused: int
    unknown: tuple[int, ...]
    waiting: tuple[int, ...]

    def as_json(self) -> dict[str, int]:
        return {
            "sent": self.last,
            "acknowledged": self.acknowledged,
            "refused": self.refused,
            "unknown": len(self.unknown),
            "pending": len(self.waiting),
        }


@dataclass(slots=True)
class FaultReport:
    """The writes through the `survivors` that were pending at a fault, or began in the AFTER_FAULT seconds after it.

    Of the `failed` writes, the `interrupted` ones were running at the fault. No failover can save those.
    """

    fault: str
    survivors: list[str]
    began: float
    saved: int = 0
    failed: int = 0
    interrupted: int = 0
    waited: int = 0
    longest_wait: float = 0.0
    took_effect: float | None = None

    def covers(self, node: str, sent: float) -> bool:
        return node in self.survivors and sent < self.began + AFTER_FAULT

    def _was_running(self, sent: float) -> bool:
        return self.took_effect is None or sent < self.took_effect + IN_FLIGHT

    def add(self, status: int | None, sent: float, seconds: float) -> None:
        if status == SAVED:
            self.saved += 1
        else:
            self.failed += 1
        if status == MAYBE_SAVED and self._was_running(sent):
            self.interrupted += 1
        if seconds > INTERRUPTION:
            self.waited += 1
        self.longest_wait = max(self.longest_wait, seconds)


class Tally:
    """The results of all writes. Thread-safe."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.refused = 0
        self.unknown: set[int] = set()
        self.waiting: dict[int, tuple[str, float]] = {}  # node, and time of the request
        self.times: deque[float] = deque()  # of the acknowledged writes in the chart
        self.last = 0
        self._report: FaultReport | None = None
        self._numbers = count(1)
        self._lock = threading.Lock()

    @contextmanager
    def reporting_on(self, fault: str, survivors: list[str]) -> Iterator[None]:
        """Report on the fault that the block causes, in place of the last one."""
        # Before the fault, so that the report misses no failed write.
        report = FaultReport(fault, survivors, time.monotonic())
        with self._lock:
            self._report = report
        yield
        report.took_effect = time.monotonic()

    def begin(self, node: str) -> int:
        """Return the next number, which is now being written through this node."""
        with self._lock:
            self.last = next(self._numbers)
            self.waiting[self.last] = (node, time.monotonic())
            return self.last

    def end(self, number: int, status: int | None) -> float:
        """Count the result: the status of the response, or None if there was none.

        Return the seconds since the last acknowledged write if this write ends an interruption, else 0.
        """
        now = time.monotonic()
        with self._lock:
            node, sent = self.waiting.pop(number)
            if self._report and self._report.covers(node, sent):
                self._report.add(status, sent, now - sent)
            if status == SAVED:
                pause = now - self.times[-1] if self.times else 0.0
                self.acknowledged += 1
                self.times.append(now)
                while self.times[0] < now - CHART_SECONDS:
                    self.times.popleft()
                return pause if pause > INTERRUPTION else 0.0
            if status == REFUSED:
                self.refused += 1
            else:
                self.unknown.add(number)
            return 0.0

    def snapshot(self) -> Snapshot:
        with self._lock:
            return Snapshot(self.last, self.acknowledged, self.refused, tuple(self.unknown), tuple(self.waiting))

    def as_json(self) -> dict[str, object]:
        now = time.monotonic()
        with self._lock:
            waiting: dict[str, float] = {}
            for node, since in self.waiting.values():
                waiting.setdefault(node, round(now - since, 1))  # the oldest is the first
            return {
                "now": now,
                "waiting": waiting,
                "times": [round(moment, 2) for moment in self.times],
                "last_fault": self._report and self._report_as_json(self._report, now),
            }

    def _report_as_json(self, report: FaultReport, now: float) -> dict[str, object]:
        pending = sum(report.covers(node, sent) for node, sent in self.waiting.values())
        is_complete = now > report.began + AFTER_FAULT and not pending
        return {**asdict(report), "seconds": AFTER_FAULT, "pending": pending, "is_complete": is_complete}


def write(node: Node, tally: Tally) -> float:
    """Write the next number through this node, once. Return what Tally.end() returns.

    Raises OSError if the node does not accept connections: then nothing was sent.
    """
    connection = HTTPConnection(urlsplit(node.url).netloc, timeout=RESPONSE_TIMEOUT)
    try:
        connection.connect()
        number = tally.begin(node.name)
        status: int | None = None
        try:
            connection.request("PUT", f"/tally/{number}/")
            status = connection.getresponse().status
        except OSError, HTTPException:
            pass  # the number may have been saved
        return tally.end(number, status)
    finally:
        connection.close()
