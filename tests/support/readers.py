"""Visitors on ordinary pages, whose reads overlap: LiteFS finds no moment without one unless new reads wait."""

import random
import threading
from collections.abc import Sequence
from http.client import HTTPException
from typing import NamedTuple

from tests.support.endpoint import Endpoint
from tests.support.machine import CleanedUp, wait_until
from tests.support.visitor import TIMEOUT, now

KINDS = ("autocommit", "atomic", "iterator")  # READS of project/visits.py

_RETRY = 0.2  # seconds after a failed request


class Page(NamedTuple):
    node: str
    began: float
    ended: float
    status: int | None


class Readers(CleanedUp):
    """`count` visitors on each endpoint request pages without a pause, while the context lasts.

    Each page reads for a random number of `seconds` between the two, in one of `kinds`.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        count: int = 3,
        seconds: tuple[float, float] = (0.15, 0.25),
        kinds: Sequence[str] = KINDS,
    ) -> None:
        self.pages: list[Page] = []
        self._endpoints = endpoints
        self._seconds = seconds
        self._kinds = kinds
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._read, args=[endpoint, number], daemon=True)
            for endpoint in endpoints
            for number in range(count)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()
        self.wait_for_pages()

    def clean_up(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def wait_for_pages(self) -> None:
        """Wait until each endpoint has served a page that was requested after this call."""
        since = now()
        names = {endpoint.name for endpoint in self._endpoints}
        wait_until(lambda: names == {page.node for page in self.served(since)}, "each node serves pages")

    def served(self, since: float = 0.0) -> list[Page]:
        return [page for page in self.pages if page.status == 200 and page.began > since]

    def _read(self, endpoint: Endpoint, number: int) -> None:
        chance = random.Random(f"{endpoint.name} {number}")
        while not self._stopping.is_set():
            path = f"/page/{chance.choice(self._kinds)}/?seconds={chance.uniform(*self._seconds):.3f}"
            began = now()
            try:
                status = endpoint.fetch("GET", path, timeout=TIMEOUT).status
            except OSError, HTTPException:
                status = None
            self.pages.append(Page(endpoint.name, began, now(), status))
            if status != 200:
                self._stopping.wait(_RETRY)
