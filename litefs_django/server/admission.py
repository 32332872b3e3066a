"""Decides which request of a process runs next, and which one is refused (DESIGN.md, "Admission")."""

from __future__ import annotations

import os
import threading
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from math import inf

from litefs_django._litefs.system.threads import Loop
from litefs_django.server.pace import TURN, Pace
from litefs_django.server.queues import Queue
from litefs_django.server.routes import PROBE, View
from litefs_django.server.ticket import Ticket

BURST = 30.0  # seconds for which a view may have a queue before it counts as overloaded
PATIENCE = 2.0  # seconds that a request may wait for an overloaded view
_CALM = 10.0  # seconds without a refusal, after which an empty queue ends the overload
_MANY = 16  # active requests that count as a queue; under ASGI, many more start before one waits
_IDLE_LOAD = 0.1  # of a processor, divided by the places; a request that uses less waits for something
_PERIOD = 1.0  # seconds for one measurement of a request's load
_PAUSE = 0.002  # seconds between two additional starts, in which the main thread accepts connections
_SAMPLE = 0.02  # seconds between two looks at the kernel's queue
_CHEAP = 0.005  # seconds of CPU time; a cheaper view is timed only while many of its requests are active
_PROCESSORS = os.cpu_count() or 1


class Gate:
    """Thread-safe. Call `open`, `enqueue`, `respond`, `leave` and `close`, in this order.

    - `places`: the number of requests that are active at once. With one place, the site may not be thread-safe.
    - `max_waiting`: the number of requests in all queues
    - `max_transfers`: the number of other open requests, such as uploads and downloads
    - `is_behind`: returns True while connections wait for the worker to accept them
    """

    def __init__(self, places: int, max_waiting: int, max_transfers: int, is_behind: Callable[[], bool]) -> None:
        self.places = places
        self.last_response = 0.0
        self._max_waiting = max_waiting
        self._max_transfers = max_transfers
        self._is_behind = is_behind
        self._pace = Pace()
        self._next_sample = 0.0
        self._is_refusing = False
        self._last_deadline = inf

        self._queues: defaultdict[View, Queue] = defaultdict(Queue)
        self._turns: OrderedDict[Queue, None] = OrderedDict()  # the queues that are not empty
        self._open = 0
        self._waiting = 0

        # Each set is a superset of the next one.
        self._admitted: set[Ticket] = set()
        self._running: set[Ticket] = set()
        self._active: set[Ticket] = set()

        self._active_threads = 0
        self._free_places = 6 * places if places > 1 else 1
        self._places_by_path = Counter[str]()
        self._seconds = Counter[str]()
        self._lock = threading.Lock()
        self._next_review = 0.0
        self._dispatcher = Loop("admission", self._dispatch, _PERIOD)

    def start(self) -> None:
        self._dispatcher.start()

    def stop_within(self, seconds: float) -> None:
        """Refuse the requests that still wait shortly before the process ends. They would get no response."""
        self._last_deadline = min(self._last_deadline, time.monotonic() + max(seconds - PATIENCE, seconds / 2))

    def open(self, ticket: Ticket) -> bool:
        """Return False if the worker has no room for another request of this view. Then do not call `close`."""
        with self._lock:
            queue = self._queues[ticket.view]
            if ticket.view is not PROBE and not ticket.held_until:
                if self._waiting >= self._max_waiting and len(queue.waiting) >= self.places:
                    queue.since = -inf  # this is more than a burst
                    return False
                # No view gets more transfers than it leaves free.
                if queue.open - len(queue.waiting) >= self._max_transfers - (self._open - self._waiting):
                    return False
            queue.open += 1
            self._open += 1
            return True

    def enqueue(self, ticket: Ticket, decide: Callable[[bool], object]) -> None:
        """Call `decide` once, now or in another thread: with True if the request may run. It must not block."""
        ticket.arrived = time.monotonic()
        ticket.decide = decide
        if ticket.view is PROBE:
            ticket.began = ticket.arrived
            decide(True)
            return
        with self._lock:
            queue = self._queues[ticket.view]
            if not queue.waiting and queue.active < _MANY and ticket.arrived > queue.last_refusal + _CALM:
                queue.since = ticket.arrived
            is_cheap = 0 < queue.cost < _CHEAP
            ticket.is_timed = not is_cheap or queue.active >= min(_MANY, self.places)
            queue.add(ticket)
            if _is_long(queue) and not self._places_by_path[ticket.path]:
                queue.renew(ticket.path)
            self._waiting += 1
            self._turns[queue] = None
        self._advance()

    def respond(self, ticket: Ticket) -> None:
        """Free the request's place, because its response begins. A stream may still compute, or never end."""
        if ticket.view is PROBE:
            return
        with self._lock:
            self.last_response = time.monotonic()
            queue = self._queues[ticket.view]
            if ticket.is_timed:
                queue.cost += (ticket.cpu_time() - queue.cost) / 4
            if queue.active > _MANY + 1:
                queue.last_crowded = self.last_response
            if ticket.began > queue.last_crowded:
                queue.duration += (self.last_response - ticket.began - queue.duration) / 4
            if self.places > 1:
                self._free_place(ticket)

    def pause(self, ticket: Ticket) -> None:
        """Note that the response waits for a slow visitor, or for events."""
        if self.places > 1:
            self.leave(ticket)

    def leave(self, ticket: Ticket) -> None:
        """Stop counting the request as running."""
        with self._lock:
            was_running = self._stop_running(ticket)
        if was_running:
            self._advance()

    def close(self, ticket: Ticket, *, start_next: bool = True) -> None:
        with self._lock:
            queue = self._queues[ticket.view]
            queue.open -= 1
            self._open -= 1
            self._admitted.discard(ticket)
            if ticket in queue.waiting:
                self._dequeue(ticket)
            was_running = self._stop_running(ticket)
        if was_running and start_next:
            self._advance()

    def admitted(self) -> list[Ticket]:
        """Return the open tickets whose requests have started."""
        with self._lock:
            return list(self._admitted)

    def is_crowded(self) -> bool:
        return self._waiting >= self.places

    def is_active(self, ticket: Ticket) -> bool:
        """Return True if the request computes, or has started too recently to tell."""
        return ticket in self._active

    def take_seconds(self) -> Counter[str]:
        """Return the time of the requests that have ended since the last call, by view."""
        with self._lock:
            seconds = self._seconds
            self._seconds = Counter()
        return seconds

    def _advance(self) -> None:
        """Start one request for each that arrives or ends. The dispatcher starts any further ones."""
        has_more = self._start_next()
        if has_more or (self._turns and self._dispatcher.interval > self._interval()):
            self._dispatcher.wake()

    def _dispatch(self) -> None:
        self._review()
        while self._turns:
            time.sleep(_PAUSE)
            self._review()
            if not self._start_next():
                break
        self._dispatcher.interval = self._interval()

    def _interval(self) -> float:
        if not self._turns and not self._running:
            return _PERIOD
        return TURN if self._pace.is_on and self._turns else _PERIOD / 10

    def _start_next(self) -> bool:
        """Start a request if one may start. Return True if there is room for a further one that waits."""
        with self._lock:
            if not self._turns or self._pace.must_wait(time.monotonic()):
                return False
        # Outside the lock, because a system call gives up the GIL.
        is_behind = self._is_refusing or self._look_behind()
        with self._lock:
            ticket = self._find_next(is_behind=is_behind)
            if ticket is None:
                return False
            self._admit(ticket)
            has_more = not self._pace.must_wait(ticket.began) and self._find_next(is_behind=is_behind) is not None
        ticket.decide(True)
        return has_more

    def _look_behind(self) -> bool:
        """Return True if connections wait in the kernel. Without a queue here, a sample now and then is enough."""
        now = time.monotonic()
        if not self._active or (self._waiting == 1 and now < self._next_sample):
            return False
        is_behind = self._is_behind()
        self._next_sample = now if is_behind else now + _SAMPLE
        return is_behind

    def _find_next(self, *, is_behind: bool) -> Ticket | None:
        for queue in self._turns:
            # More threads would take the GIL from the main thread, and the queue would grow in the kernel.
            if is_behind and queue.active:
                continue
            if _has_enough_work(queue):
                continue
            if ticket := self._find_in(queue):
                return ticket
        return None

    def _find_in(self, queue: Queue) -> Ticket | None:
        candidates = queue.candidates(newest_first=_is_long(queue))
        if queue.oldest().view.is_async:  # it holds no thread while it waits
            return next(candidates)
        # A view that hangs must leave places for the others.
        if queue.with_place >= min(2 * self.places, self._free_places):
            return None
        if self._active_threads < self.places:
            # Endless loops on one path must leave some CPU time to the others.
            limit = _MANY // 2 if queue.long_active >= _MANY // 2 else self.places
            return next((it for it in candidates if self._places_by_path[it.path] < limit), None)
        # One thread is spare for another path, and one more for another view.
        spare = 1 if queue.active else 2
        if self._active_threads < self.places + spare:
            return next((it for it in candidates if not self._places_by_path[it.path]), None)
        return None

    def _admit(self, ticket: Ticket) -> None:
        queue = self._queues[ticket.view]
        self._turns.move_to_end(queue)
        queue.end_turn(ticket.path, newest_first=_is_long(queue))
        self._dequeue(ticket)
        ticket.began = time.monotonic()
        self._pace.note_start(ticket)
        self._admitted.add(ticket)
        self._running.add(ticket)
        self._activate(ticket)
        if not ticket.view.is_async:
            self._take_place(ticket)

    def _stop_running(self, ticket: Ticket) -> bool:
        if ticket not in self._running:
            return False
        self._running.remove(ticket)
        now = time.monotonic()
        self._pace.note_end(ticket, now)
        self._seconds.update({ticket.view.name: now - ticket.began})
        self._deactivate(ticket)
        self._free_place(ticket)
        return True

    def _dequeue(self, ticket: Ticket) -> None:
        queue = self._queues[ticket.view]
        queue.remove(ticket)
        self._waiting -= 1
        if not queue.waiting:
            del self._turns[queue]

    def _activate(self, ticket: Ticket) -> None:
        if ticket not in self._active:
            self._active.add(ticket)
            self._queues[ticket.view].active += 1
            if not ticket.view.is_async:
                self._active_threads += 1

    def _deactivate(self, ticket: Ticket) -> None:
        if ticket in self._active:
            self._active.remove(ticket)
            self._queues[ticket.view].active -= 1
            if not ticket.view.is_async:
                self._active_threads -= 1

    def _take_place(self, ticket: Ticket) -> None:
        ticket.has_place = True
        self._queues[ticket.view].with_place += 1
        self._free_places -= 1
        self._places_by_path[ticket.path] += 1

    def _free_place(self, ticket: Ticket) -> None:
        if not ticket.has_place:
            return
        ticket.has_place = False
        self._queues[ticket.view].with_place -= 1
        self._free_places += 1
        self._places_by_path[ticket.path] -= 1
        if not self._places_by_path[ticket.path]:
            del self._places_by_path[ticket.path]

    def _review(self) -> None:
        """Refuse the requests that have timed out, and find the running ones that only wait."""
        now = time.monotonic()
        if now < self._next_review:
            return
        self._next_review = now + _PERIOD / 10
        with self._lock:
            refused = [ticket for queue in self._turns for ticket in self._timed_out(queue, now)]
            for ticket in refused:
                self._dequeue(ticket)
                self._queues[ticket.view].last_refusal = now
            self._measure(now)
        self._is_refusing = bool(refused)
        for ticket in refused:
            ticket.decide(False)
        self._is_refusing = False

    def _measure(self, now: float) -> None:
        for queue in self._queues.values():
            queue.long_active = 0
        for ticket in self._running:
            load = ticket.measure_load(now, _PERIOD)
            if load is None:
                continue
            if load < _IDLE_LOAD / self.places:
                self._deactivate(ticket)
            else:
                self._activate(ticket)
                # Streams and views that poll may compute a little for a long time.
                if ticket.has_place and load > _IDLE_LOAD / _MANY:
                    self._queues[ticket.view].long_active += 1

    def _timed_out(self, queue: Queue, now: float) -> list[Ticket]:
        if now > self._last_deadline:
            return list(queue.waiting)
        if now < queue.since + BURST + PATIENCE:
            return []
        return [it for it in queue.waiting if now > max(it.arrived + PATIENCE - it.waited_before, it.held_until)]


def _has_enough_work(queue: Queue) -> bool:
    """Return True if further requests of a crowd would only slow down the running ones, and all other pages."""
    if queue.long_active >= _MANY:
        return True
    if time.monotonic() < queue.since + BURST / 2:
        return False
    # A processor stays busy if the active requests have work for as long as each of them stays active.
    work = queue.active * queue.cost
    if queue.active > _MANY and _is_long(queue) and work > queue.duration:
        return True
    # A request that waits is active for two periods at most.
    return queue.active >= _PROCESSORS and work > 2 * _PERIOD


def _is_long(queue: Queue) -> bool:
    """Return True if the newest request should go first. In order, each might start after its visitor has given up."""
    oldest = queue.oldest()
    recently = time.monotonic() - PATIENCE
    return bool(oldest.held_until) or oldest.arrived < recently or queue.last_refusal > recently
