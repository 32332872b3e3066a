"""Decides which request of a gunicorn worker runs next, and which one is refused with a 503.

A crowd on one page, or a view that hangs, must not take the other pages down. So each view has its own `Queue`, and the
views take turns. Within a queue, the URL paths take turns, because one view may serve a whole site.

A `Ticket` stands for one request. The worker moves it through these states with the `Gate`:

    open()      open       The worker receives the body.
    enqueue()   waiting    The gate then either starts the request, or refuses it.
                running    The site's code runs. The worker calls respond() when the response begins.
    parked()    parked     The request waits for a primary or its response, and counts against no limit meanwhile.
    leave()     sending    The request only waits for the visitor, or for events. A request may skip this state.
    close()     closed     This may follow any state.

A running request counts against two limits, which `Capacity` applies:

- It is *active* unless a measurement shows that it is *idle*: it uses almost no CPU time, as during a call to another
  service. This limits the work and the memory, but lets other requests start beside an idle one.
- It has a *slot* until its response begins, unless its view is async. This limits the number of idle threads.

A view that has had a queue for BURST seconds is *overloaded*. Its requests are then refused after OVERLOAD_TIMEOUT.
A *held* request (`Ticket.held_until`) has already waited for a deploy or a restart, and has a later deadline.
Health checks and metrics have the view PROBE. They never wait, because a busy node must not look dead.

Most rules come from a benchmark. DESIGN.md, "Admission", has the figures with and without each of those.
"""

import threading
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf

from litefs_django.server.pace import TURN, Pace
from litefs_django.server.queues import Capacity, Queue
from litefs_django.server.routes import PROBE, View
from litefs_django.server.ticket import Ticket
from litefs_django.system.processes import count_processors
from litefs_django.system.threads import Loop

BURST = 30.0  # seconds for which a view may have a queue before it counts as overloaded
OVERLOAD_TIMEOUT = 2.0  # seconds that a request may wait for an overloaded view
_COOL_DOWN = 10.0  # seconds without a refusal, after which an empty queue ends the overload

# This many active requests of a view count as a queue. Under ASGI, far more can start before the first one waits.
_MANY_ACTIVE = 16
# A long computation is a request that is still active after its first measurement, and has not begun its response.
# While a view has this many of them, none of its waiting requests starts.
_MAX_LONG_COMPUTATIONS = 16

# The load of a request is the share of a processor that its thread uses. Threads share the GIL, so even a busy one may
# get little. A request is idle if its load is below this number, divided by the number of threads.
_IDLE_LOAD = 0.1
_PERIOD = 1.0  # seconds for one measurement of a request's load
_REVIEWS_PER_PERIOD = 10

_START_PAUSE = 0.002  # seconds before each start by the dispatcher, in which the main thread accepts connections
_PENDING_CHECK_INTERVAL = 0.02  # seconds between two checks for pending connections while the worker keeps up
_CHEAP_COST = 0.005  # seconds of CPU time for a request, below which a view is cheap
_AVERAGE_WEIGHT = 0.25  # of the newest request, in the moving averages of a view
_PROCESSORS = count_processors()


class Gate:
    """The queues of one worker process. All times are those of time.monotonic().

    - `threads`: the usual number of active requests. If it is 1, the site may not be thread-safe.
    - `max_waiting`: the number of requests in all queues
    - `max_transfers`: the number of other open requests, such as uploads and downloads
    - `has_pending_connections`: returns True while connections wait in the kernel for the worker to accept them

    Any thread may call the public methods. When a request arrives or ends, the calling thread starts at most one
    request. A background thread, the *dispatcher*, starts any further ones, and does all that depends on the time.
    """

    def __init__(
        self, threads: int, max_waiting: int, max_transfers: int, has_pending_connections: Callable[[], bool]
    ) -> None:
        self.threads = threads
        # The time at which the last response began. The watchdog uses it to detect a worker that hangs.
        self.last_response = 0.0
        self._max_waiting = max_waiting
        self._max_transfers = max_transfers
        self._has_pending_connections = has_pending_connections

        # Change this group only with the lock. Never call `Ticket.decide` with it, because that may call `close`.
        self._lock = threading.Lock()
        self._queues: defaultdict[View, Queue] = defaultdict(Queue)
        # An ordered set of the queues with waiting requests. The first one has the next turn.
        self._turns: OrderedDict[Queue, None] = OrderedDict()
        self._open_count = 0  # in any state before "closed"
        self._waiting_count = 0
        self._admitted: set[Ticket] = set()  # running or sending
        self._running: set[Ticket] = set()
        self._parked: set[Ticket] = set()
        self._capacity = Capacity(threads)
        # Quick pages cost less CPU time one after another, so the pace may delay a start for up to TURN seconds.
        self._pace = Pace()
        self._seconds_by_view = Counter[str]()

        # These need no lock: an outdated value only moves a start or a refusal by a moment.
        self._next_pending_check = 0.0
        self._next_review = 0.0
        self._is_refusing = False
        self._refuse_all_at = inf

        self._dispatcher = Loop("admission", self._dispatch, _PERIOD)

    def start(self) -> None:
        self._dispatcher.start()

    def stop_within(self, seconds: float) -> None:
        """Refuse the requests that still wait shortly before the process ends. They would get no response."""
        serving_time = max(seconds - OVERLOAD_TIMEOUT, seconds / 2)
        self._refuse_all_at = min(self._refuse_all_at, time.monotonic() + serving_time)

    # The states of a request.

    def open(self, ticket: Ticket) -> bool:
        """Count a request whose head has arrived. Return False if there is no room for it; then do not call `close`."""
        with self._lock:
            queue = self._queues[ticket.view]
            if ticket.view is not PROBE and not ticket.is_held:
                # A view with a short queue has not filled the worker, so it still gets in.
                if self._waiting_count >= self._max_waiting and len(queue.waiting) >= self.threads:
                    # This is more than a burst, so the view is overloaded at once.
                    queue.busy_since = -inf
                    return False
                # No view gets more transfers than it leaves free for the others.
                transfers_of_view = queue.open - len(queue.waiting)
                all_transfers = self._open_count - self._waiting_count
                if transfers_of_view >= self._max_transfers - all_transfers:
                    return False
            queue.open += 1
            self._open_count += 1
            return True

    def enqueue(self, ticket: Ticket, decide: Callable[[bool], object]) -> None:
        """Let a complete request wait for its turn.

        The gate calls `decide` once, now or in another thread: with True to start the request, or with False to refuse
        it. `decide` must not block.
        """
        ticket.arrived = time.monotonic()
        ticket.decide = decide
        if ticket.view is PROBE:
            ticket.began = ticket.arrived
            decide(True)
            return
        with self._lock:
            queue = self._queues[ticket.view]
            # Refusals empty the queue, too. So an empty queue alone does not show that the view keeps up.
            keeps_up = not queue.waiting and queue.active < _MANY_ACTIVE
            if keeps_up and ticket.arrived > queue.last_refusal + _COOL_DOWN:
                queue.busy_since = ticket.arrived
            # Reading a thread's CPU clock slows a request down, so a cheap view is timed only in a crowd.
            is_known_as_cheap = 0 < queue.cost < _CHEAP_COST
            ticket.is_timed = not is_known_as_cheap or queue.active >= min(_MANY_ACTIVE, self.threads)
            queue.add(ticket)
            # In a long queue, the newest path goes first. A crawler's new paths must not starve a popular one.
            if _is_long(queue) and not self._capacity.slots_by_path[ticket.path]:
                queue.renew(ticket.path)
            self._waiting_count += 1
            self._turns[queue] = None
        self._advance()

    def respond(self, ticket: Ticket) -> None:
        """Free the request's slot, because its response begins. It keeps running: a stream may still compute."""
        if ticket.view is PROBE:
            return
        with self._lock:
            self.last_response = time.monotonic()
            queue = self._queues[ticket.view]
            _update_averages(queue, ticket, self.last_response)
            # A stream runs the site's code, so in a site that is not thread-safe it keeps the only slot.
            if self.threads > 1:
                self._capacity.free_slot(ticket, queue)

    def pause(self, ticket: Ticket) -> None:
        """Like `leave`, for a response that waits, but will run more of the site's code. That needs thread safety."""
        if self.threads > 1:
            self.leave(ticket)

    @contextmanager
    def parked(self, ticket: Ticket) -> Iterator[None]:
        """Let other requests start, and hide this one from the watchdog. That needs thread safety.

        Afterwards, it runs even if there is no room. forwarding/waiting.py lets only a few requests go on at once.
        """
        with self._lock:
            had_slot = ticket.has_slot
            if self.threads > 1 and ticket in self._running:
                self._stop_running(ticket)
                self._admitted.remove(ticket)
                self._parked.add(ticket)
        try:
            self._advance()
            yield
        finally:
            with self._lock:
                if ticket in self._parked:
                    self._parked.remove(ticket)
                    self._start_running(ticket, needs_slot=had_slot)

    def leave(self, ticket: Ticket) -> None:
        """Stop counting the request as running, so that another one can start. Further calls do nothing."""
        with self._lock:
            if ticket not in self._running:
                return
            self._stop_running(ticket)
        self._advance()

    def close(self, ticket: Ticket, *, start_next: bool = True) -> None:
        """Forget an open request, also a refused one. Call this exactly once.

        Pass `start_next=False` if `decide` could not start a thread: each waiting request would fail, recursively.
        """
        with self._lock:
            queue = self._queues[ticket.view]
            queue.open -= 1
            self._open_count -= 1
            self._admitted.discard(ticket)
            self._parked.discard(ticket)
            if ticket in queue.waiting:
                self._dequeue(ticket)
            if ticket not in self._running:
                return
            self._stop_running(ticket)
        if start_next:
            self._advance()

    # Information for the worker and its watchdog.

    def admitted(self) -> list[Ticket]:
        """Return the requests that are running or sending."""
        with self._lock:
            return list(self._admitted)

    def is_crowded(self) -> bool:
        """Return True if enough requests wait to fill all threads."""
        return self._waiting_count >= self.threads

    def is_active(self, ticket: Ticket) -> bool:
        """Return True if the request computes, or has started too recently to tell."""
        return ticket in self._capacity.active

    def take_seconds(self) -> Counter[str]:
        """Return the running time of the requests that have ended since the last call, by the name of their view."""
        with self._lock:
            seconds = self._seconds_by_view
            self._seconds_by_view = Counter()
        return seconds

    # Starting and refusing requests. Call these methods without the lock.

    def _advance(self) -> None:
        """Start one request if there is room, and leave the others to the dispatcher."""
        can_start_more = self._start_next()
        # The dispatcher may have begun a long sleep before there was a queue.
        sleeps_too_long = bool(self._turns) and self._dispatcher.interval > self._dispatch_interval()
        if can_start_more or sleeps_too_long:
            self._dispatcher.wake()

    def _dispatch(self) -> None:
        """Run one round of the dispatcher: start requests until there is no room."""
        self._review()
        while self._turns:
            time.sleep(_START_PAUSE)
            self._review()
            can_start_more = self._start_next()
            if not can_start_more:
                break
        self._dispatcher.interval = self._dispatch_interval()

    def _dispatch_interval(self) -> float:
        """Return the seconds that the dispatcher may sleep."""
        if self._turns and self._pace.is_on:
            return TURN
        if self._turns or self._running:
            return _PERIOD / _REVIEWS_PER_PERIOD
        return _PERIOD

    def _start_next(self) -> bool:
        """Start a request if one may start. Return True if a further one could start, too."""
        with self._lock:
            if not self._turns or self._pace.must_wait(time.monotonic()):
                return False
        # The check is a system call, which gives up the GIL. With the lock, it would make all other threads wait.
        is_behind = self._is_refusing or self._check_pending_connections()
        with self._lock:
            ticket = self._find_next(is_behind=is_behind)
            if ticket is None:
                return False
            self._admit(ticket)
            if self._pace.must_wait(ticket.began):
                can_start_more = False
            else:
                can_start_more = self._find_next(is_behind=is_behind) is not None
        ticket.decide(True)
        return can_start_more

    def _check_pending_connections(self) -> bool:
        """Return True if connections wait in the kernel. Save the system call where it would change little."""
        # Pending connections only hold back views with active requests.
        if not self._capacity.active:
            return False
        now = time.monotonic()
        # If only the request that is about to start waits, a sample now and then is enough.
        if self._waiting_count == 1 and now < self._next_pending_check:
            return False
        are_pending = self._has_pending_connections()
        self._next_pending_check = now if are_pending else now + _PENDING_CHECK_INTERVAL
        return are_pending

    def _review(self) -> None:
        """Refuse the requests that have timed out, and measure the running ones. Only the dispatcher calls this."""
        now = time.monotonic()
        if now < self._next_review:
            return
        self._next_review = now + _PERIOD / _REVIEWS_PER_PERIOD
        refused: list[Ticket] = []
        with self._lock:
            for queue in self._turns:
                refused.extend(self._timed_out(queue, now))
            for ticket in refused:
                self._dequeue(ticket)
                self._queues[ticket.view].last_refusal = now
            self._measure_loads(now)
        self._is_refusing = bool(refused)
        for ticket in refused:
            ticket.decide(False)
        self._is_refusing = False

    # The remaining methods need the lock.

    def _find_next(self, *, is_behind: bool) -> Ticket | None:
        """Return the request that may start next. `is_behind` means that connections or refusals are waiting."""
        for queue in self._turns:
            # More threads would take the GIL from those that accept and refuse. The queue would then grow in the
            # kernel, where health checks wait, too.
            if is_behind and queue.active:
                continue
            if _has_enough_work(queue):
                continue
            candidates = queue.candidates(newest_first=_is_long(queue))
            ticket = self._capacity.choose(queue, candidates)
            if ticket is not None:
                return ticket
        return None

    def _admit(self, ticket: Ticket) -> None:
        """Move a request from "waiting" to "running". That ends the turn of its view and of its path."""
        queue = self._queues[ticket.view]
        self._turns.move_to_end(queue)
        queue.end_turn(ticket.path, newest_first=_is_long(queue))
        self._dequeue(ticket)
        self._start_running(ticket, needs_slot=not ticket.view.is_async)
        self._pace.note_start(ticket)

    def _start_running(self, ticket: Ticket, *, needs_slot: bool) -> None:
        queue = self._queues[ticket.view]
        ticket.began = time.monotonic()
        self._admitted.add(ticket)
        self._running.add(ticket)
        self._capacity.activate(ticket, queue)
        if needs_slot:
            self._capacity.take_slot(ticket, queue)

    def _stop_running(self, ticket: Ticket) -> None:
        queue = self._queues[ticket.view]
        now = time.monotonic()
        self._running.remove(ticket)
        self._pace.note_end(ticket, now)
        self._seconds_by_view.update({ticket.view.name: now - ticket.began})
        self._capacity.deactivate(ticket, queue)
        self._capacity.free_slot(ticket, queue)

    def _dequeue(self, ticket: Ticket) -> None:
        queue = self._queues[ticket.view]
        queue.remove(ticket)
        self._waiting_count -= 1
        if not queue.waiting:
            del self._turns[queue]

    def _measure_loads(self, now: float) -> None:
        """Decide which running requests are active, and count the long computations of each view."""
        for queue in self._queues.values():
            queue.long_computations = 0
        for ticket in self._running:
            load = ticket.measure_load(now, _PERIOD)
            if load is None:
                # The first result comes after two periods. Until then, the request stays active.
                continue
            queue = self._queues[ticket.view]
            if load < _IDLE_LOAD / self.threads:
                self._capacity.deactivate(ticket, queue)
                continue
            self._capacity.activate(ticket, queue)
            # Streams, which have no slot, and views that poll may compute a little for a long time. They do not count.
            if ticket.has_slot and load > _IDLE_LOAD / _MAX_LONG_COMPUTATIONS:
                queue.long_computations += 1

    def _timed_out(self, queue: Queue, now: float) -> list[Ticket]:
        """Return the waiting requests that must be refused."""
        if now > self._refuse_all_at:
            return list(queue.waiting)
        overloaded_at = queue.busy_since + BURST
        if now < overloaded_at + OVERLOAD_TIMEOUT:
            return []
        return [ticket for ticket in queue.waiting if now > _deadline_in_overload(ticket)]


def _deadline_in_overload(ticket: Ticket) -> float:
    # A request that another node has forwarded has already waited there.
    deadline = ticket.arrived + OVERLOAD_TIMEOUT - ticket.waited_before
    return max(deadline, ticket.held_until)


def _update_averages(queue: Queue, ticket: Ticket, now: float) -> None:
    """Add a request whose response begins to the view's `cost` (CPU time) and `duration` (elapsed time)."""
    if ticket.is_timed:
        queue.cost += _AVERAGE_WEIGHT * (ticket.cpu_time() - queue.cost)
    # In a crowd, requests mostly wait for each other. If that raised `duration`, `_has_enough_work` would let the crowd
    # grow further. That function can keep a view at _MANY_ACTIVE + 1 requests, so this number is no crowd yet.
    if queue.active > _MANY_ACTIVE + 1:
        queue.last_crowded = now
    if ticket.began > queue.last_crowded:
        queue.duration += _AVERAGE_WEIGHT * (now - ticket.began - queue.duration)


def _has_enough_work(queue: Queue) -> bool:
    """Return True if further requests of this view would only slow down the running ones, and all other pages."""
    if queue.long_computations >= _MAX_LONG_COMPUTATIONS:
        return True
    # A short burst gets as many threads as under gunicorn's own worker.
    if time.monotonic() < queue.busy_since + BURST / 2:
        return False
    cpu_seconds = queue.active * queue.cost
    # A processor stays busy if the active requests have work for as long as one of them lasts. For example, a page that
    # takes 100 ms and computes for 5 ms of them needs 20 requests at once.
    if queue.active > _MANY_ACTIVE and _is_long(queue) and cpu_seconds > queue.duration:
        return True
    # After two periods, an idle request stops being active and makes room. So the processors need work only for that
    # long, even if the page takes longer.
    return queue.active >= _PROCESSORS and cpu_seconds > 2 * _PERIOD


def _is_long(queue: Queue) -> bool:
    """Return True if requests wait for longer than OVERLOAD_TIMEOUT in this queue, which must not be empty.

    The newest request then goes first. In the order of arrival, each might start after its visitor has given up.
    """
    oldest = queue.oldest()
    if oldest.is_held:
        return True
    recently = time.monotonic() - OVERLOAD_TIMEOUT
    return oldest.arrived < recently or queue.last_refusal > recently
