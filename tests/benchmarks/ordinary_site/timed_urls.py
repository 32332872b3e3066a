"""The site's URLs, with timers between the steps of a transaction. `GET /account/` returns their sums, and resets them.

The timers keep the GIL, so they do not change which thread runs.
"""

import ctypes
import os
import threading
import time
from collections import defaultdict
from typing import Any, NamedTuple

from django.http import HttpRequest, JsonResponse
from django.urls import path

from litefs_django.db.backends.sqlite3.cursor import GuardedCursor
from litefs_django.db.backends.sqlite3.writing.confirmation import Confirmation
from litefs_django.db.backends.sqlite3.writing.transaction import Transaction
from litefs_django.db.backends.sqlite3.writing.write_locks import WriteLocks
from tests.benchmarks.ordinary_site import urls

_LIBC = ctypes.PyDLL(None)


class Times(NamedTuple):
    """Seconds. A thread is `runnable` while it waits for a core. `others` is the CPU time of the other threads."""

    wall: float
    own: float
    runnable: float
    others: float


class _Thread(threading.local):
    def __init__(self) -> None:
        self.statistics = open("/proc/thread-self/schedstat", "rb")  # noqa: SIM115
        self.buffer = ctypes.create_string_buffer(100)
        self.last: Times | None = None  # when the last step ended; None outside of a write

    def now(self) -> Times:
        _LIBC.pread(self.statistics.fileno(), self.buffer, len(self.buffer) - 1, ctypes.c_int64(0))
        own = time.thread_time()
        return Times(time.monotonic(), own, int(self.buffer.value.split()[1]) / 1e9, time.process_time() - own)


_thread = _Thread()
_sums: dict[str, list[float]] = defaultdict(lambda: [0.0] * len(Times._fields))
_released_at = [0.0]


def _end_step(name: str) -> None:
    if _thread.last is not None:
        now = _thread.now()
        for index, (end, start) in enumerate(zip(now, _thread.last, strict=True)):
            _sums[name][index] += end - start
        _thread.last = now


def _time(owner: type, method: str, *, before: str = "", after: str = "") -> None:
    """Let the start and the end of this method end the steps with these names."""
    function = getattr(owner, method)

    def timed(*args: Any, **kwargs: Any) -> Any:
        if before:
            _end_step(before)
        result = function(*args, **kwargs)
        if after:
            _end_step(after)
        return result

    setattr(owner, method, timed)


def _take_writer_lock(locks: WriteLocks, *args: Any, take: Any = WriteLocks.take_writer_lock, **kwargs: Any) -> Any:
    began = time.monotonic()
    waited = take(locks, *args, **kwargs)
    _thread.last = _thread.now()
    _sums["hand-over"][0] += _thread.last.wall - max(began, _released_at[0])
    return waited


def _release_writer_lock(locks: WriteLocks, release: Any = WriteLocks.release_writer_lock) -> None:
    if locks.has_writer_lock:
        _end_step("COMMIT")
        _released_at[0] = time.monotonic()
    release(locks)


def _release_commit_lock(locks: WriteLocks, release: Any = WriteLocks.release_commit_lock) -> None:
    if locks.has_commit_lock:
        _end_step("confirmation")
        _thread.last = None
    release(locks)


def _read(cursor: GuardedCursor, *args: Any, read: Any = GuardedCursor._read) -> None:
    began = time.monotonic()
    read(cursor, *args)
    _sums["reads"][0] += time.monotonic() - began


def show_account(request: HttpRequest) -> JsonResponse:
    response = JsonResponse(dict(_sums))
    _sums.clear()
    return response


# Without this variable, the import changes nothing.
if os.environ.get("LITEFS_BENCH_TIMERS"):
    _time(Transaction, "_begin", after="checks and BEGIN")
    _time(Transaction, "_commit", before="the view's statements")
    _time(WriteLocks, "take_commit_lock", after="commit lock")
    _time(Confirmation, "prepare", after="checks before COMMIT")
    WriteLocks.take_writer_lock = _take_writer_lock
    WriteLocks.release_writer_lock = _release_writer_lock
    WriteLocks.release_commit_lock = _release_commit_lock
    GuardedCursor._read = _read

urlpatterns = [*urls.urlpatterns, path("account/", show_account)]
