"""A client with cookies, which records the outcome of its requests."""

import itertools
import math
import time
from dataclasses import dataclass
from enum import Enum
from http.client import HTTPException
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from tests.support.endpoint import Endpoint, Headers, NotConnected, Reply

TIMEOUT = 25.0  # seconds for the response to a visit
ACCEPT_JSON = [("Accept", "application/json")]

_numbers = itertools.count(1)


def now() -> float:
    """Return the seconds of CLOCK_BOOTTIME."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Outcome(Enum):
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"  # 503, or the 500 "Not saved": nothing was written
    UNKNOWN = "unknown"
    UNSENT = "unsent"  # no connection


def outcome_of(reply: Reply) -> Outcome:
    """Return what the response to a request with ACCEPT_JSON promises."""
    # Any other 500 promises nothing.
    if reply.status == 500 and reply.body.startswith(b"{") and reply.json.get("title") == "Not saved":
        return Outcome.REFUSED
    return {200: Outcome.ACKNOWLEDGED, 503: Outcome.REFUSED}.get(reply.status, Outcome.UNKNOWN)


@dataclass(frozen=True, slots=True)
class Visit:
    """A request that was sent to `asked`, and ran on the node `by`. A write creates a tag with this `name`."""

    name: str
    asked: str
    began: float
    ended: float
    outcome: Outcome
    by: str = ""
    visitor: str = ""
    kind: str = ""  # of the transaction; empty for reads
    status: int | None = None
    error: str = ""
    thread: str = ""
    value: int = 0  # the visitor's counter in the database
    session: int = 0  # the one in the session

    @property
    def claims_saved(self) -> bool:
        """True if the response says that this write's tag is saved."""
        return bool(self.kind) and self.outcome is Outcome.ACKNOWLEDGED

    def __str__(self) -> str:
        does = f"writes ({self.kind})" if self.kind else "reads"
        answer = f"{self.status or 'no answer'} {self.error}".rstrip()
        seen = f", sees {self.value}, session {self.session}" if self.status == 200 else ""
        by = f" by thread {self.thread} of {self.by}" if self.thread else ""
        return f"{self.name} {does} through {self.asked} at {self.began:.2f} to {self.ended:.2f}: {answer}{by}{seen}"


class Visitor:
    """Sends one request at a time to any node, with the same cookies and CSRF token.

    After `calm_after`, none of its transactions stays open, not even that of a request which has waited until then.
    The view of each write first adds its name to the file `service`, as a shop's view would charge a card.
    """

    def __init__(self, name: str = "", calm_after: float = math.inf, service: Path | None = None) -> None:
        self.name = name or f"visitor{next(_numbers)}"  # also the name of its counter
        self.cookies: dict[str, str] = {}
        self._calm_after = calm_after
        self._service = service
        self._count = 0

    def fetch(
        self, node: Endpoint, method: str, path: str, body: Any = None, headers: Headers = (), **options: Any
    ) -> Reply:
        sent = list(headers)
        if self.cookies:
            sent.append(("Cookie", "; ".join(f"{name}={value}" for name, value in self.cookies.items())))
        if "csrftoken" in self.cookies:
            sent.append(("X-CSRFToken", self.cookies["csrftoken"]))
        reply = node.fetch(method, path, body, sent, **options)
        for line in reply.all("Set-Cookie"):
            self.cookies |= {name: morsel.coded_value for name, morsel in SimpleCookie(line).items()}
        return reply

    def get(self, node: Endpoint, path: str, **options: Any) -> Reply:
        return self.fetch(node, "GET", path, **options)

    def post(self, node: Endpoint, path: str, body: Any = b"", **options: Any) -> Reply:
        return self.fetch(node, "POST", path, body, **options)

    def follow(self, node: Endpoint, reply: Reply) -> Reply:
        """Follow a redirect, but on `node`."""
        assert reply.status in (301, 302, 303), reply
        location = urlsplit(reply.get("Location") or "")
        return self.get(node, location.path + (f"?{location.query}" if location.query else ""))

    def tag(self, node: Endpoint) -> Visit:
        """Create a tag with a single statement, and write nothing else."""
        return self._visit(node, "POST", "/tag/", "tag", 0.0)

    def write(self, node: Endpoint, kind: str = "atomic", hold: float = 0.0, method: str = "POST") -> Visit:
        """Create a tag and add one to the visitor's counter, in a transaction that stays open for `hold` seconds."""
        return self._visit(node, method, f"/visit/{kind}/", kind, hold)

    def read(self, node: Endpoint, hold: float = 0.0) -> Visit:
        """Read the visitor's counter. The server's thread is busy for `hold` seconds."""
        return self._visit(node, "GET", "/read/", "", hold)

    def _visit(self, node: Endpoint, method: str, path: str, kind: str, hold: float) -> Visit:
        self._count += 1
        name, began = f"{self.name}-{self._count}", now()
        query = urlencode({"visitor": self.name, "name": name, "hold": f"{hold:.2f}", "calm_after": self._calm_after})
        if self._service is not None and kind:
            query += "&" + urlencode({"service": self._service})
        body = b"" if method == "POST" else None
        try:
            reply = self.fetch(node, method, f"{path}?{query}", body, ACCEPT_JSON, timeout=TIMEOUT)
        except (OSError, HTTPException) as error:
            outcome = Outcome.UNSENT if isinstance(error, NotConnected) else Outcome.UNKNOWN
            return Visit(name, node.name, began, now(), outcome, visitor=self.name, kind=kind, error=repr(error))
        found: dict[str, Any] = reply.json if reply.body.startswith(b"{") else {"error": repr(reply.body[:300])}
        return Visit(
            name,
            node.name,
            began,
            now(),
            outcome_of(reply),
            by=found.get("node", ""),
            visitor=self.name,
            kind=kind,
            status=reply.status,
            error=found.get("error", found.get("title", "")),
            thread=found.get("thread", ""),
            value=found.get("value", 0),
            session=found.get("session", 0),
        )
