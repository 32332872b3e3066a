"""Makes new reads wait while LiteFS needs its lock, until the running ones have ended.

LiteFS applies a transaction, connects to a primary and changes its role only at a moment when no connection on this
machine reads from the database. It has no queue, so reads that overlap would keep it out for as long as they last
(v0.5.14, db.go: AcquireWriteLock). `cluster/replication/DESIGN.md` explains the times.

A *pause* is a time in which new reads wait. Each process computes the pauses from the same shared times, so they
coincide on the whole machine. A long pause is *futile* while a read runs that would outlast it (`long_reads.py`).
"""

import os
import time

from asgiref.sync import SyncToAsync
from django.db import connections

from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.reading.long_reads import OpenReads
from litefs_django.ipc.node_file import NOT_WAITING, NodeFile, boottime_ns
from litefs_django.ipc.readers_file import LONG_READ, ReadersFile
from litefs_django.system.errors import MountError

# Seconds.
_SHORT_CYCLE = 1.0
_SHORT_PAUSE = 0.05  # at the beginning of each such cycle; enough for quick queries
_SLOW_READ_TIMEOUT = 1.0  # before a long pause, so that a single slow read can end without delaying the others
_LONG_PAUSE = LONG_READ + 1.0  # for the running reads, and for LiteFS to apply the transactions that wait
_CYCLE = 10.0  # between two long pauses, if a program without this backend keeps reading
_URGENT_PAUSE = LONG_READ + 1.5  # long reads are canceled within this time
_FILES_CYCLE = 0.25
_FILES_PAUSE = 0.1  # at the beginning of each such cycle; the queries for files are quick
_FIRST_SLEEP = 0.0005
_LAST_SLEEP = 0.005
_CONSUMER_SLEEP = 0.002  # between two checks of the node file
_POSITION_INTERVAL = 0.1  # between two checks of the position, each of which is work for LiteFS
_MAX_CONSUMER_WAIT = 60.0  # MAX_REPLICATION_WAIT can be infinite
_CANCELLATION = 3.0  # after MAX_REPLICATION_WAIT, in which long_reads.py ends a read

_SLEEP_GROWTH = 1.1  # the factor from one sleep to the next


def is_pause(waited: float, since_futile: float) -> bool:
    """Return True if new reads wait now, although no write waits for this node.

    LiteFS has needed its lock for `waited` seconds. `since_futile` is the seconds since a long pause was last futile,
    and is negative while it still is.
    """
    if waited % _SHORT_CYCLE < _SHORT_PAUSE:
        return True
    # After a long read, the time counts from its end.
    elapsed = min(waited, since_futile)
    return elapsed > 0 and _SLOW_READ_TIMEOUT <= elapsed % _CYCLE < _SLOW_READ_TIMEOUT + _LONG_PAUSE


def is_pause_of_transactions(waited: float, since_futile: float) -> bool:
    """Return True if new transactions wait now, ahead of the long pause that follows a long read.

    The last pause may itself have made that read long: a transaction can wait for a query of a thread, or of a request
    to its own site. Such transactions end only while single queries still run.
    """
    return 0 < since_futile < min(waited, _SLOW_READ_TIMEOUT)


class Room:
    """Decides when the new reads of one connection wait for LiteFS."""

    def __init__(self, node_file: NodeFile, readers_file: ReadersFile, reads: OpenReads) -> None:
        self._node_file = node_file
        self._readers_file = readers_file
        self._reads = reads

    def is_needed(self) -> bool:
        """True if LiteFS needs its lock. The process must not keep its read lock then. Each read calls this."""
        return self._node_file.waiting_since() > NOT_WAITING or self._readers_file.is_lock_wanted()

    def wait(self, *, is_transaction: bool = False) -> None:
        """Wait during a pause. Call this before a read that would take SQLite's read lock."""
        # A read inside of another one would wait for itself.
        if not self._is_pause(is_transaction) or self._reads.is_reading() or is_caller_reading():
            return
        # The next pause may begin before this thread has seen the end of this one.
        deadline = time.monotonic() + _URGENT_PAUSE
        sleep = _FIRST_SLEEP
        while self._is_pause(is_transaction) and time.monotonic() < deadline:
            time.sleep(sleep)
            sleep = min(_SLEEP_GROWTH * sleep, _LAST_SLEEP)

    def _is_pause(self, is_transaction: bool) -> bool:
        readers_file = self._readers_file
        if readers_file.is_lock_wanted():
            return True
        since = self._node_file.waiting_since()
        if since <= NOT_WAITING:
            return False
        now = boottime_ns()
        # The wait is urgent while the cluster's writes depend on it. Otherwise, this value is 0.
        urgent_since = readers_file.urgent_since
        if urgent_since and (now - max(since, urgent_since)) / 1e9 < _URGENT_PAUSE:
            return True
        waited = (now - since) / 1e9
        since_futile = (now - readers_file.futile_until) / 1e9
        return is_pause(waited, since_futile) or (is_transaction and is_pause_of_transactions(waited, since_futile))


class FilesRoom(Room):
    """The rule for the shared directories, whose reads wait only for parts of a pause.

    A view can use a file inside `atomic()`. The pause waits for that view, so the file must not wait for its end.
    """

    def _is_pause(self, is_transaction: bool) -> bool:
        waited = (boottime_ns() - self._node_file.waiting_since()) / 1e9
        return waited % _FILES_CYCLE < _FILES_PAUSE and super()._is_pause(is_transaction)


def wait_until_applied(file: DatabaseFile) -> None:
    """Make a *consumer* wait until this replica has applied what it has received. Call this outside of a transaction.

    A consumer is async code outside of views, as with Channels. A message about a new row reaches it before the row
    does, while a long read keeps LiteFS from applying the transaction. A view has the position cookie for that, and can
    be forwarded. A consumer has neither.
    """
    if file.node_file.waiting_since() <= NOT_WAITING or not _is_consumer() or is_caller_reading():
        return
    deadline = time.monotonic() + min(file.settings.max_replication_wait, _MAX_CONSUMER_WAIT) + _CANCELLATION
    first = _position(file)
    next_check = time.monotonic() + _POSITION_INTERVAL
    while file.node_file.waiting_since() > NOT_WAITING:
        now = time.monotonic()
        if now >= deadline:
            return
        time.sleep(_CONSUMER_SLEEP)
        if now >= next_check:
            next_check = now + _POSITION_INTERVAL
            if _position(file) != first:
                # Nothing blocks LiteFS, but the stream of new transactions may never end.
                deadline = min(deadline, now + file.settings.read_your_writes_timeout)


def _is_consumer() -> bool:
    """True in sync_to_async(), outside of HTTP. A plain thread could wait for the read of the one that started it."""
    is_async = getattr(SyncToAsync.threadlocal, "main_event_loop_pid", 0) == os.getpid()
    return is_async and not current_request.is_in_response()


def _position(file: DatabaseFile) -> object:
    try:
        return file.mount.position(file.path.name)
    except MountError:
        return None


def is_caller_reading() -> bool:
    """True if one of the caller's Django connections is in a transaction, or has rows left to fetch."""
    for database in connections.all(initialized_only=True):
        reads = getattr(database.connection, "reads", None)
        if reads is not None and reads.is_reading():
            return True
    return False
