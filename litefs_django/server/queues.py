"""Chooses among waiting requests, so that no view and no path can take all threads of a worker.

admission.py explains when a request is *open* or *active*, and when it has a *slot*.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf

from litefs_django.server.ticket import Ticket

# Slots for each of `threads`. There are more slots than threads, because a request that only waits costs little.
_SLOTS_OF_WORKER = 6
_SLOTS_OF_VIEW = 2

# Once a view has this many long computations, each of its paths gets only this many slots.
_LONG_COMPUTATIONS_OF_PATH = 8


@dataclass(eq=False)
class Queue:
    """The requests of one view. Its paths take turns, because one view may serve a whole site. Not thread-safe."""

    open: int = 0  # this and the next three are numbers of requests
    with_slot: int = 0
    active: int = 0
    long_computations: int = 0  # requests with a slot that still computed after their first seconds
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


class Capacity:
    """Counts the active requests and the slots: here for the worker and each path, and in `queue` for the view.

    Not thread-safe.
    """

    def __init__(self, threads: int) -> None:
        self.active: set[Ticket] = set()
        self.slots_by_path = Counter[str]()
        self._threads = threads
        # The number of active requests whose views are not async.
        self._active_threads = 0
        # A site with one thread may not be thread-safe, so no request may start beside one that waits.
        self._free_slots = _SLOTS_OF_WORKER * threads if threads > 1 else 1

    def choose(self, queue: Queue, candidates: Iterator[Ticket]) -> Ticket | None:
        """Return the first of these requests for which there is room."""
        if queue.oldest().view.is_async:
            # An async view holds no thread while it waits.
            return next(candidates)
        # A view that hangs must leave slots for the others, so it takes about half of the free ones at most.
        if queue.with_slot >= min(_SLOTS_OF_VIEW * self._threads, self._free_slots):
            return None
        limit = self._slots_of_path(queue)
        if limit == 0:
            return None
        for ticket in candidates:
            if self.slots_by_path[ticket.path] < limit:
                return ticket
        return None

    def _slots_of_path(self, queue: Queue) -> int:
        """Return the number of slots that each path of this view may have now."""
        if self._active_threads < self._threads:
            # Endless loops on one path must leave some CPU time to the others.
            if queue.long_computations >= _LONG_COMPUTATIONS_OF_PATH:
                return _LONG_COMPUTATIONS_OF_PATH
            return self._threads
        # All threads are busy. One more may start for the first request of another path, and a second for another view.
        spare_threads = 1 if queue.active else 2
        if self._active_threads < self._threads + spare_threads:
            return 1
        return 0

    def activate(self, ticket: Ticket, queue: Queue) -> None:
        if ticket in self.active:
            return
        self.active.add(ticket)
        queue.active += 1
        if not ticket.view.is_async:
            self._active_threads += 1

    def deactivate(self, ticket: Ticket, queue: Queue) -> None:
        if ticket not in self.active:
            return
        self.active.remove(ticket)
        queue.active -= 1
        if not ticket.view.is_async:
            self._active_threads -= 1

    def take_slot(self, ticket: Ticket, queue: Queue) -> None:
        ticket.has_slot = True
        queue.with_slot += 1
        self._free_slots -= 1
        self.slots_by_path[ticket.path] += 1

    def free_slot(self, ticket: Ticket, queue: Queue) -> None:
        if not ticket.has_slot:
            return
        ticket.has_slot = False
        queue.with_slot -= 1
        self._free_slots += 1
        self.slots_by_path[ticket.path] -= 1
        # Visitors can request any number of paths, so the counter must not keep them.
        if not self.slots_by_path[ticket.path]:
            del self.slots_by_path[ticket.path]
