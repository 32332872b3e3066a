"""The threads of a process that wait to join a group, and those that wait for its commit (DESIGN.md, "Groups")."""

from __future__ import annotations

import os
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import closing, suppress
from typing import Any, NamedTuple

from litefs_django.current_request import RequestState

# Seconds after a write of another thread in which writers expect company.
_BUSY = 0.05
# Seconds. A transaction that has taken longer would delay the members before it.
_SLOW = 0.05
_QUICK_RUNS_AFTER_SLOW = 10
_MAX_PLACES = 5000


def _locked() -> threading.Lock:
    lock = threading.Lock()
    lock.acquire()
    return lock


class Member:
    """A transaction that has ended, and waits until the last member commits. `database` is its DatabaseWrapper."""

    def __init__(self, database: Any, request: RequestState | None, *, has_written: bool) -> None:
        self.database = database
        self.request = request
        self.has_written = has_written
        self.group: Group | None = None  # set when the next member has taken over
        self.wake = _locked()


class Statement(Member):
    """A write outside of a transaction, which the member before it may run. That sets `group` and `result`."""

    def __init__(self, database: Any, request: RequestState | None, sql: str, parameters: Any) -> None:
        super().__init__(database, request, has_written=True)
        self.sql = sql
        self.parameters = parameters
        self.place = sql[:200]
        self.is_running = False
        self.began = self.duration = 0.0
        self.result: Result | None = None


class Result(NamedTuple):
    """The state of a cursor after a statement."""

    rows: list[Any]
    description: Any
    rowcount: int
    lastrowid: int | None

    @classmethod
    def of(cls, cursor: sqlite3.Cursor, sql: str, parameters: Any) -> Result:
        """Run a statement, and close the cursor."""
        with closing(cursor):
            cursor.execute(sql, parameters)
            return cls(cursor.fetchall(), cursor.description, cursor.rowcount, cursor.lastrowid)


class Group:
    """The members before the current one. `error` is the reason if their transactions are not confirmed."""

    def __init__(self, abort_current: Callable[[Group], None]) -> None:
        self.members: list[Member] = []
        self.began = time.monotonic()
        self.error: Exception | None = None
        self.has_ended = False
        self.abort_current = abort_current

    def end(self, error: Exception | None) -> None:
        """Wake the members. Only the first outcome counts."""
        if not self.has_ended:
            self.error, self.has_ended = error, True
            for member in self.members:
                member.wake.release()


class _Seat:
    def __init__(self, place: Hashable, statement: Statement | None) -> None:
        self.place = place
        self.statement = statement
        self.giver: Member | None = None
        self.wake = _locked() if statement is None else statement.wake


class GroupQueue:
    """One thread at a time has the turn to take the writer lock. The others wait here for a transaction to join.

    The turn only keeps them together: the writer lock still excludes other writers.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._seats: deque[_Seat] = deque()
        self._offered: list[_Seat] = []
        self._turn: object = None
        self._last_thread = 0
        self._last_write = self._busy_until = 0.0
        # By place in the code, the quick runs that it needs before it may join a group.
        self._missing_runs: dict[Hashable, int] = {}

    def note_writer(self) -> bool:
        """Record that this thread writes. Return True if others do, too."""
        thread, now = threading.get_ident(), time.monotonic()
        if thread != self._last_thread and now < self._last_write + _BUSY:
            self._busy_until = now + _BUSY
        self._last_thread, self._last_write = thread, now
        return self.is_busy

    @property
    def is_busy(self) -> bool:
        """True if several threads write."""
        return time.monotonic() < self._busy_until or self._turn is not None

    def note_group(self) -> None:
        """Record the end of a group, so that its threads join the next one even after a slow commit."""
        self._busy_until = time.monotonic() + _BUSY

    def is_quick(self, place: Hashable) -> bool:
        return self._missing_runs.get(place) == 0

    def note_duration(self, place: Hashable, seconds: float) -> None:
        if len(self._missing_runs) >= _MAX_PLACES:
            self._missing_runs.clear()
        missing = max(self._missing_runs.get(place, 0) - 1, 0)
        self._missing_runs[place] = _QUICK_RUNS_AFTER_SLOW if seconds > _SLOW else missing

    @property
    def has_waiters(self) -> bool:
        """True if the first waiting thread may join. Its code must have been quick, since others wait for it."""
        with suppress(IndexError):
            return self.is_quick(self._seats[0].place)
        return False

    @property
    def first_statement(self) -> Statement | None:
        """The statement of the first waiting thread, if another one may run it."""
        with suppress(IndexError):
            seat = self._seats[0]
            return seat.statement if self.is_quick(seat.place) else None
        return None

    def admit(self, statement: Statement, group: Group) -> bool:
        """Add a statement that has run to the group. Return False if its thread has stopped waiting."""
        with self._mutex:
            if not self._seats or self._seats[0].statement is not statement:
                return False
            self._seats.popleft()
            group.members.append(statement)
            statement.group = group
            return True

    def wait(
        self, place: Hashable, timeout: float, take_over: Callable[[Member], None], statement: Statement | None = None
    ) -> object:
        """Wait for the turn, and return it. Or call `take_over` with a member whose transaction this thread continues.

        Return None after `take_over`, or if another thread has run `statement`. After `timeout` seconds, take the turn.
        """
        seat = _Seat(place, statement)
        try:
            with self._mutex:
                if self._turn is None:
                    self._turn = seat
                    return seat
                self._seats.append(seat)
            while not seat.wake.acquire(timeout=timeout) and statement is not None and statement.is_running:
                timeout = _SLOW  # keep waiting: its own statement holds the writer lock
            with self._mutex:
                if statement is not None and statement.group is not None:
                    return None
                if self._leave(seat) and seat.giver is not None:
                    take_over(seat.giver)
                    return None
                self._turn = seat  # also after the timeout: the last thread may have lost its turn
                return seat
        except BaseException:
            with self._mutex:
                self._leave(seat)
                if seat.giver is not None and seat.giver.group is None:
                    seat.giver.wake.release()  # it commits by itself
            self.end_turn(seat)
            raise

    def _leave(self, seat: _Seat) -> bool:
        """Return True if the seat has an offer."""
        if seat in self._seats:
            self._seats.remove(seat)
        if is_offered := seat in self._offered:
            self._offered.remove(seat)
        return is_offered

    def end_turn(self, turn: object) -> None:
        with self._mutex:
            if self._turn is turn:
                self._turn = seat = self._seats.popleft() if self._seats else None
                if seat is not None:
                    seat.wake.release()

    def offer(self, giver: Member) -> bool:
        """Let the first waiting thread continue the giver's transaction. Return False if there is none."""
        with self._mutex:
            if not self.has_waiters:
                return False
            seat = self._seats.popleft()
            seat.giver = giver
            self._offered.append(seat)
            seat.wake.release()
            return True

    def withdraw(self, giver: Member) -> None:
        """Take back the offer, unless it has been accepted."""
        with self._mutex:
            for seat in self._offered:
                if seat.giver is giver:
                    seat.giver = None


_queues: dict[tuple[int, str, int, int | None], GroupQueue] = {}


def group_queue(alias: str, device: int, generation: int | None) -> GroupQueue:
    """Return the queue of this process for a database on one mount."""
    key = os.getpid(), alias, device, generation
    return _queues.get(key) or _queues.setdefault(key, GroupQueue())
