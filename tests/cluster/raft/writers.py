"""Clients that write continuously, one per node, and record the outcome of each write."""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from urllib.parse import urlencode

PORT = 8000
TIMEOUT = 25.0  # seconds for a response
PAUSE = 0.05


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"  # 503: nothing was written
    UNKNOWN = "unknown"
    UNSENT = "unsent"  # no connection


@dataclass(frozen=True, slots=True)
class Write:
    """A write, sent to the node `asked` and acknowledged by the node `by`. Times are seconds of CLOCK_BOOTTIME."""

    name: str
    asked: str
    began: float
    ended: float
    outcome: Outcome
    by: str = ""
    said: str = ""


@dataclass(frozen=True, slots=True)
class Answer:
    """The response to a request. `said` is the error if it was not acknowledged."""

    outcome: Outcome
    said: str = ""
    status: int | None = None
    body: bytes = b""
    cookies: tuple[str, ...] = ()


def now() -> float:
    """Return the seconds of CLOCK_BOOTTIME."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def request(
    connection: http.client.HTTPConnection, method: str, target: str, body: str | None, headers: Mapping[str, str]
) -> Answer:
    """Connect, send a request, and wait for the response."""
    try:
        try:
            connection.connect()
        except OSError as error:
            return Answer(Outcome.UNSENT, repr(error))
        connection.request(method, target, body, dict(headers))
        response = connection.getresponse()
        text = response.read()
    except (OSError, http.client.HTTPException) as error:
        return Answer(Outcome.UNKNOWN, repr(error))
    finally:
        connection.close()
    cookies = tuple(response.headers.get_all("Set-Cookie", []))
    if response.status == 200:
        return Answer(Outcome.ACKNOWLEDGED, "", 200, text, cookies)
    outcome = Outcome.REFUSED if response.status == 503 else Outcome.UNKNOWN
    return Answer(outcome, f"{response.status} {text[:300]!r}", response.status, text, cookies)


@dataclass
class Writer:
    """Writes through one node, in a thread that calls `enter` first. `number` is part of the names written."""

    node: str
    number: int
    address: str
    enter: Callable[[], None]
    writes: list[Write] = field(default_factory=list)
    pause: float = PAUSE  # seconds between two writes

    def __post_init__(self) -> None:
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop, and return when the last write has ended."""
        self._is_stopping = True
        self._thread.join(TIMEOUT + 5)
        assert not self._thread.is_alive()

    def tell_stop(self) -> None:
        self._is_stopping = True

    def _run(self) -> None:
        self.enter()
        count = 0
        while not self._is_stopping:
            count += 1
            self.writes.append(write := self._write(f"{self.number}-{self.node}-{count}"))
            time.sleep(self.pause if write.outcome is Outcome.ACKNOWLEDGED else 2 * self.pause)

    def _write(self, name: str) -> Write:
        began = now()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        connection = http.client.HTTPConnection(self.address, PORT, timeout=TIMEOUT)
        answer = request(connection, "POST", "/write/", urlencode({"name": name}), headers)
        by = json.loads(answer.body)["node"] if answer.outcome is Outcome.ACKNOWLEDGED else ""
        return Write(name, self.node, began, now(), answer.outcome, by, answer.said)
