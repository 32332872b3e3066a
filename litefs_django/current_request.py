"""The state of the current request, which the database backend and the middleware share.

The state is stored in a context variable, so asyncio tasks, sync_to_async() and asyncio.to_thread() inherit it, and
other threads do not. Code that still runs after the response has no request state either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db.utils import OperationalError

from litefs_django import conf
from litefs_django.exceptions import CommitOutcomeUnknown, ForwardRequest

if TYPE_CHECKING:
    from django.http import HttpRequest


class StopReason(Enum):
    """The reason why this node could not process a request."""

    NODE = auto()  # it is a replica, or its LiteFS does not work
    CACHE = auto()  # it is a replica, and the database cache tried to write
    LONG_READ = auto()  # a read has blocked replication, and was canceled
    STALE_SNAPSHOT = auto()  # a transaction without SQLite's write lock tried to write after another one had


class RequestState:
    """One request, which can still be forwarded to the primary or run again.

    `read_only_request` is the request if it is expected only to read. `skips_cache_writes` is True if no primary
    responds: a read must not fail because the database cache cannot store anything.
    """

    def __init__(self, read_only_request: HttpRequest | None, *, skips_cache_writes: bool) -> None:
        # False after the view. A task that the view has started may still have this state in its context.
        self.is_open = True
        self.read_only_request = read_only_request
        self.is_write = read_only_request is None
        self.skips_cache_writes = skips_cache_writes
        # True if a former primary has got the request, and has not responded. It must not write again.
        self.may_have_run = False
        # Aliases for which ATOMIC_REQUESTS has begun a transaction without the writer lock.
        self.begun_without_lock: set[str] = set()
        # The first error that prevents this node from processing the request, and why.
        self.stopped_by: OperationalError | None = None
        self.reason = StopReason.NODE
        # The first commit with an unknown outcome.
        self.unknown_commit_error: CommitOutcomeUnknown | None = None
        # Aliases of databases on LiteFS with a commit.
        self.written: set[str] = set()
        # By alias, the backend's last `confirmation.Commit`, once the standby has it.
        self.commits: dict[str, Any] = {}
        # True if anything was committed to any database, or may have been.
        self.has_written = False
        # By alias, the backend's `standby_wait.UnconfirmedReads` since the last commit of this request.
        self.reads: dict[str, Any] = {}
        # For `forwarding.cache_changes`, by cache and key.
        self.cache_changes: dict[tuple[int, str], Any] = {}
        self.on_end: Callable[[], None] | None = None
        # A replica's on_commit() hooks. They are called after the view, unless the request is forwarded or runs again.
        self.hooks: list[Callable[[], None]] = []

    def stop(self, error: OperationalError, reason: StopReason) -> ForwardRequest:
        """Record that this node cannot process the request. Return the exception that ends the view."""
        if self.stopped_by is None:
            self.stopped_by = error
            self.reason = reason
        return ForwardRequest(error)

    def record_commit(self, alias: str) -> None:
        self.written.add(alias)
        self.commits.pop(alias, None)
        self.record_write()

    def record_write(self) -> None:
        """Record that the request has committed something, so it cannot run again."""
        if not self.has_written:
            self.has_written = True
            # This module needs Linux.
            from litefs_django._litefs import unfinished_requests

            # A planned change of the primary waits for this request, which may have more to commit.
            self.on_end = partial(unfinished_requests.remove, id(self))
            unfinished_requests.add(conf.get_settings().run_path, id(self))

    def run_hooks(self) -> None:
        while self.hooks:
            hook = self.hooks.pop(0)
            hook()


_current: ContextVar[RequestState | None] = ContextVar("litefs_django_request", default=None)
_had_request: ContextVar[bool] = ContextVar("litefs_django_had_request", default=False)
_handles_errors: ContextVar[bool] = ContextVar("litefs_django_handles_not_primary", default=False)


def get() -> RequestState | None:
    """Return the state of the current request; None outside of requests."""
    state = _current.get()
    return state if state is not None and state.is_open else None


def is_in_response() -> bool:
    """Return True in a view and, under ASGI, also while its response is sent."""
    return _had_request.get()


def get_forwardable() -> RequestState | None:
    """Return the state of the current request; None also inside `without_forwarding`."""
    return None if _handles_errors.get() else get()


@contextmanager
def track_request(read_only_request: HttpRequest | None, *, skips_cache_writes: bool) -> Iterator[RequestState]:
    state = RequestState(read_only_request, skips_cache_writes=skips_cache_writes)
    token = _current.set(state)
    _had_request.set(True)
    try:
        yield state
    finally:
        state.is_open = False
        _current.reset(token)
        if state.on_end is not None:
            state.on_end()


@contextmanager
def without_forwarding() -> Iterator[None]:
    """Raise OperationalError in the `with` block instead of forwarding the request."""
    token = _handles_errors.set(True)
    try:
        yield
    finally:
        _handles_errors.reset(token)


def run_without_forwarding(work: Callable[[], object]) -> None:
    """Like `without_forwarding`, but in a copy of the context: a signal's exception could skip the reset."""
    context = copy_context()
    context.run(_handles_errors.set, True)
    context.run(work)


def raise_if_forwarding() -> None:
    """Raise ForwardRequest again if it has ended the view: other middleware may write after that."""
    state = get()
    if state is not None and state.stopped_by is not None:
        raise ForwardRequest(state.stopped_by)


def may_have_run() -> bool:
    """Return True if a former primary may have run the current request, which then must not write."""
    state = get()
    return state is not None and state.may_have_run


def begin_read_only_view(alias: str) -> bool:
    """Return True if ATOMIC_REQUESTS is beginning the transaction of a view that is expected only to read.

    That is the first transaction after URL resolution. Return False if the request has written before, because it could
    not run again.
    """
    state = get()
    if state is None or state.read_only_request is None or state.has_written or alias in state.begun_without_lock:
        return False
    match = state.read_only_request.resolver_match
    if match is None or alias in getattr(match.func, "_non_atomic_requests", ()):
        return False
    state.begun_without_lock.add(alias)
    return True


def record_unknown_commit(error: CommitOutcomeUnknown) -> None:
    if state := get():
        state.record_commit(error.alias)
        if state.unknown_commit_error is None:
            state.unknown_commit_error = error


def record_commit_elsewhere() -> None:
    """Record a commit to another database, which would happen twice if the request were forwarded."""
    if state := get():
        state.record_write()
