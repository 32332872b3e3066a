"""Shares the threads of a worker among views and paths, so that one page cannot take all of them.

admission.py explains when a request is *active*, and when it has a *place*.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from litefs_django.server.queues import Queue
from litefs_django.server.ticket import Ticket

# Places for each of `threads`. There are more places than threads, because a request that only waits costs little.
_PLACES_OF_WORKER = 6
_PLACES_OF_VIEW = 2

# Once a view has this many long computations, each of its paths gets only this many places.
_LONG_COMPUTATIONS_OF_PATH = 8


class Capacity:
    """Counts the active requests and the places: here for the worker and each path, and in `queue` for the view.

    Not thread-safe.
    """

    def __init__(self, threads: int) -> None:
        self.active: set[Ticket] = set()
        self.places_by_path = Counter[str]()
        self._threads = threads
        # The number of active requests whose views are not async.
        self._active_threads = 0
        # A site with one thread may not be thread-safe, so no request may start beside one that waits.
        self._free_places = _PLACES_OF_WORKER * threads if threads > 1 else 1

    def choose(self, queue: Queue, candidates: Iterator[Ticket]) -> Ticket | None:
        """Return the first of these requests for which there is room."""
        if queue.oldest().view.is_async:
            # An async view holds no thread while it waits.
            return next(candidates)
        # A view that hangs must leave places for the others, so it takes about half of the free ones at most.
        if queue.with_place >= min(_PLACES_OF_VIEW * self._threads, self._free_places):
            return None
        limit = self._places_of_path(queue)
        if limit == 0:
            return None
        for ticket in candidates:
            if self.places_by_path[ticket.path] < limit:
                return ticket
        return None

    def _places_of_path(self, queue: Queue) -> int:
        """Return the number of places that each path of this view may have now."""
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

    def take_place(self, ticket: Ticket, queue: Queue) -> None:
        ticket.has_place = True
        queue.with_place += 1
        self._free_places -= 1
        self.places_by_path[ticket.path] += 1

    def free_place(self, ticket: Ticket, queue: Queue) -> None:
        if not ticket.has_place:
            return
        ticket.has_place = False
        queue.with_place -= 1
        self._free_places += 1
        self.places_by_path[ticket.path] -= 1
        # Visitors can request any number of paths, so the counter must not keep them.
        if not self.places_by_path[ticket.path]:
            del self.places_by_path[ticket.path]
