"""Visitors who arrive at a fixed rate, however long the earlier ones wait."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle

from tests.support.endpoint import Endpoint
from tests.support.machine import CleanedUp, wait_until
from tests.support.visitor import Outcome, Visit, Visitor, now

_MAX_VISITORS = 2000  # at once


class Arrivals(CleanedUp):
    """Each second, `rate` visitors request a page and as many write, while the context lasts."""

    def __init__(self, endpoints: Sequence[Endpoint], rate: float) -> None:
        self.visits: list[Visit] = []
        self._endpoints = endpoints
        self._rate = rate
        self._stopping = threading.Event()
        self._visitors = ThreadPoolExecutor(_MAX_VISITORS)
        self._thread = threading.Thread(target=self._arrive, daemon=True)

    def start(self) -> None:
        self._thread.start()
        self.wait_until_served()

    def clean_up(self) -> None:
        self._stopping.set()
        self._thread.join()
        self._visitors.shutdown()

    def wait_until_served(self) -> None:
        """Wait until each endpoint has served five pages and five writes that were requested after this call."""
        since = now()

        def has_served(endpoint: Endpoint, kind: str) -> bool:
            own = [visit for visit in self.visits if (visit.asked, visit.kind) == (endpoint.name, kind)]
            return sum(visit.began > since and visit.outcome is Outcome.ACKNOWLEDGED for visit in own) >= 5

        for endpoint in self._endpoints:
            wait_until(lambda: has_served(endpoint, "") and has_served(endpoint, "tag"), "visitors are served")  # noqa: B023

    def _arrive(self) -> None:
        due = now()
        for endpoint in cycle(self._endpoints):
            for action in (Visitor.read, Visitor.tag):
                due += 0.5 / self._rate
                if self._stopping.wait(due - now()):
                    return
                self._visitors.submit(self._visit, action, endpoint)

    def _visit(self, action: Callable[[Visitor, Endpoint], Visit], endpoint: Endpoint) -> None:
        self.visits.append(action(Visitor(), endpoint))
