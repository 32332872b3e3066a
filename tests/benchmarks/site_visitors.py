"""The visitors of the benchmark `site`. They check each response, and remember what they have saved."""

import random
import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from itertools import cycle
from statistics import mean
from typing import NamedTuple
from uuid import uuid4

from tests.support.endpoint import Endpoint, Reply, send

VISITORS = 12
ARTICLES = 200
COMMENTS = 15  # on the page of an article
QUERIES = 20  # of that page
LEAD_IN = 0.2  # the share of a turn that does not count


class SiteVisitor:
    """A logged-in visitor with cookies and open connections. Each visit goes to the next server."""

    def __init__(self, number: int, session_key: str, servers: Sequence[Endpoint]) -> None:
        self.comments: list[str] = []
        self.likes: list[str] = []
        self._greeting = f"Logged in as user{number}<"
        self._cookies = {"sessionid": session_key}
        self._csrf_token = ""
        first = number % len(servers)
        self._servers = cycle([*servers[first:], *servers[:first]])
        self._connections: dict[Endpoint, HTTPConnection] = {}

    def read_page(self) -> None:
        article = random.randint(1, ARTICLES)
        page = self._get(next(self._servers), f"/articles/{article}/")
        assert f"<h1>Article {article}</h1>" in page, page
        assert page.count('class="comment"') == COMMENTS, page
        (self._csrf_token,) = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', page)

    def send_form(self) -> None:
        server = next(self._servers)
        page = self._get(server, self._comment(server))
        assert self.comments[-1] in page, page
        assert page.count("Thank you.") == 1, page

    def post(self) -> None:
        """Send the form, but do not request the next page."""
        self._comment(next(self._servers))
        del self._cookies["messages"]

    def write(self) -> None:
        token = uuid4().hex
        reply = self._post(next(self._servers), "like", {"token": token})
        assert reply.status == 200, reply
        assert reply.json == {"token": token}, reply
        self.likes.append(token)

    def try_to_write(self, server: Endpoint, token: str) -> bool:
        """Write through a new connection. Return True if the write was acknowledged. Several threads may call this."""
        form = {"token": token, "csrfmiddlewaretoken": self._csrf_token}
        reply = server.fetch("POST", "/articles/1/like/", form, self._headers())
        assert reply.status in (200, 500, 503, 504), reply
        if reply.status == 200:
            self.likes.append(token)
        return reply.status == 200

    def disconnect(self) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    def _comment(self, server: Endpoint) -> str:
        """Return the path of the next page."""
        text = uuid4().hex
        reply = self._post(server, "comment", {"text": text})
        assert reply.status == 302, reply
        self.comments.append(text)
        return reply.all("Location")[0]

    def _get(self, server: Endpoint, path: str) -> str:
        reply = self._request(server, "GET", path, None)
        assert reply.status == 200, reply
        page = reply.text
        assert self._greeting in page, page
        return page

    def _post(self, server: Endpoint, action: str, form: dict[str, str]) -> Reply:
        path = f"/articles/{random.randint(1, ARTICLES)}/{action}/"
        return self._request(server, "POST", path, form | {"csrfmiddlewaretoken": self._csrf_token})

    def _headers(self) -> list[tuple[str, str]]:
        return [("Cookie", "; ".join(f"{name}={value}" for name, value in self._cookies.items()))]

    def _request(self, server: Endpoint, method: str, path: str, form: dict[str, str] | None) -> Reply:
        connection = self._connections.get(server)
        # http.client would reconnect by itself, but not on the server's host.
        if connection is None or connection.sock is None:
            connection = self._connections[server] = server.connect()
        send(connection, method, path, form, self._headers())
        with connection.getresponse() as response:
            reply = Reply(response.status, response.getheaders(), response.read())
        for header in reply.all("Set-Cookie"):
            name, _, value = header.partition(";")[0].partition("=")
            if "Max-Age=0" in header:
                self._cookies.pop(name, None)
            else:
                self._cookies[name] = value
        return reply


Visit = Callable[[SiteVisitor], None]


class Turn(NamedTuple):
    mean_seconds: float
    per_second: float


def take_turn(visitors: Sequence[SiteVisitor], visit: Visit, seconds: float) -> Turn:
    """Repeat the visit without a pause. Count those that end after the lead-in, and within the turn."""
    start = time.monotonic() + seconds * LEAD_IN
    end = start + seconds * (1 - LEAD_IN)

    def repeat(visitor: SiteVisitor) -> list[tuple[float, float]]:
        times = []
        ended = time.monotonic()
        while ended < end:
            began = ended
            visit(visitor)
            ended = time.monotonic()
            times.append((began, ended))
        visitor.disconnect()
        return times

    with ThreadPoolExecutor(len(visitors)) as pool:
        times = [each for found in pool.map(repeat, visitors) for each in found]
    # A short turn on a slow machine lasts until one visit counts.
    cutoff = max(end, min((ended for _, ended in times if ended >= start), default=end))
    durations = [ended - began for began, ended in times if start <= ended <= cutoff]
    return Turn(mean(durations), len(durations) / (cutoff - start))
