"""The order of the requests that wait for one view."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from litefs_django.server.ticket import Ticket


@dataclass(eq=False)
class Queue:
    """The requests of one view. Its paths take turns, because one view may serve a whole site. Not thread-safe."""

    open: int = 0  # requests; admission.py explains this state, and the next two
    with_place: int = 0
    active: int = 0
    long_computations: int = 0  # requests with a place that still computed after their first seconds
    busy_since: float = 0.0  # since then, the view has had more requests than it can start
    cost: float = 0.0  # the usual CPU time of a request, in seconds
    duration: float = 0.0  # the usual seconds until the response, while few requests are active
    last_crowded: float = -inf  # the last time at which many requests were active
    last_refusal: float = -inf
    # Each OrderedDict of tickets is an ordered set, with the oldest first.
    waiting: OrderedDict[Ticket, None] = field(default_factory=OrderedDict)
    _by_path: OrderedDict[str, OrderedDict[Ticket, None]] = field(default_factory=OrderedDict)

    def add(self, ticket: Ticket) -> None:
        self.waiting[ticket] = None
        self._by_path.setdefault(ticket.path, OrderedDict())[ticket] = None

    def remove(self, ticket: Ticket) -> None:
        del self.waiting[ticket]
        del self._by_path[ticket.path][ticket]
        if not self._by_path[ticket.path]:
            del self._by_path[ticket.path]

    def renew(self, path: str) -> None:
        """Make this path the newest. Otherwise, a crowd on new paths would always go before it."""
        self._by_path.move_to_end(path)

    def oldest(self) -> Ticket:
        return next(iter(self.waiting))

    def candidates(self, *, newest_first: bool) -> Iterator[Ticket]:
        """Yield the next request of each path."""
        if newest_first:
            return (next(reversed(tickets)) for tickets in reversed(self._by_path.values()))
        return (next(iter(tickets)) for tickets in self._by_path.values())

    def end_turn(self, path: str, *, newest_first: bool) -> None:
        """Make this path the last of the candidates."""
        self._by_path.move_to_end(path, last=not newest_first)
