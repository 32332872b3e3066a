"""The state of the current request, which the database backend and the middleware share.

The state is stored in a context variable, so asyncio tasks, sync_to_async() and asyncio.to_thread() inherit it, and
other threads do not. Code that still runs after the response has no request state either.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from django.db.utils import OperationalError

from litefs_django import conf
from litefs_django.db.side_effects import SideEffects
from litefs_django.exceptions import CommitOutcomeUnknown, ForwardRequest, NotPrimaryError

if TYPE_CHECKING:
    from django.http import HttpRequest


class StopReason(Enum):
    """The reason why this node could not process a request."""

    NODE = auto()  # it is a replica, or its LiteFS does not work
    OPTIONAL = auto()  # it is a replica, and the write can be skipped, such as a cache entry or a log record
    LONG_READ = auto()  # a read has blocked replication, and was canceled
    STALE_SNAPSHOT = auto()  # a transaction without SQLite's write lock tried to write after another one had


class ViewTransaction(Enum):
    """The kinds of transactions that ATOMIC_REQUESTS begins."""

    READS = auto()  # takes the writer lock at its first write, if there is one
    WRITES = auto()  # takes it at its first statement


class Marker(NamedTuple):
    """The row that shows the commits of a forwarded request (db/backends/sqlite3/writing/request_ids.py)."""

    key: str  # the request's id, followed by `receiver_key`
    is_repeated: bool
    is_saved: bool  # False if the commits may lack all of the visitor's changes


# The method and the route of each view that was expected to read, but has written in that transaction.
_writing_views: set[tuple[str | None, str]] = set()


@dataclass(eq=False, repr=False)
class RequestState:
    """One attempt to run a request, which can still be forwarded to the primary or run again."""

    # None in a receiver of request_started or request_finished.
    request: HttpRequest | None
    _: KW_ONLY

    # The conditions of the attempt, which the middleware sets.

    # True if the view is expected to write.
    is_write: bool = False
    # True if the response must wait until the standby has what the view has read.
    may_answer_saved: bool = False
    # False if each write stops the request, also on the primary.
    may_write: bool = True
    # True if this replica had received transactions when the view began, but had not applied them.
    is_behind: bool = False
    # True if no primary responds: a read must not fail because a cache entry or a log record cannot be stored.
    skips_optional_writes: bool = False
    # True if a former primary has got the request, and has not responded. It must not write again.
    may_have_run: bool = False
    # The id that the commits of a forwarded request store (forwarding/repeating.py), or "".
    id: str = ""
    # True if a former primary has got the request, and has saved nothing.
    is_repeated: bool = False
    # True for the call of a function with @runs_on_primary, which has no view.
    is_call: bool = False
    # The hooks and mails of this attempt and the earlier ones.
    side_effects: SideEffects = field(default_factory=SideEffects)
    # True if the view stops before a hook or a mail, because another attempt does not share `side_effects`.
    defers_side_effects: bool = False
    # Returns True once it is certain that a later write will stop this attempt.
    expects_stop: Callable[[], bool] | None = None
    # True in a receiver of request_finished, if a stop would drop its write.
    is_finished: bool = False

    def __post_init__(self) -> None:
        """Begin the record of what the attempt does."""
        if self.request is None:
            # A receiver has no method or view that could show that it only reads.
            self.is_write = self.may_answer_saved = True
        # False after the view. A task that the view has started may still have this state in its context.
        self.is_open = True
        # False once a function with @never_repeat has begun.
        self.may_repeat = True
        # True while the view of a request with an id runs.
        self.is_in_view = False
        # Identifies the receiver of request_started that runs now, or is "".
        self.receiver_key = ""
        # The aliases where ATOMIC_REQUESTS has begun a transaction, and those whose transaction should only read.
        self.begun_views: set[str] = set()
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
        # The cache changes of finished hooks. A stop does not undo them, because the next attempt skips these hooks.
        self.cache_changes_of_hooks: list[Any] = []
        # Removes the request from those that a planned change of the primary waits for.
        self.on_end: Callable[[], None] | None = None

    @contextmanager
    def as_current(self) -> Iterator[Self]:
        """Let `get` return this state in the block, which is the whole attempt."""
        token = _current.set(self)
        _had_request.set(True)
        try:
            yield self
        finally:
            self.is_open = False
            _current.reset(token)
            if self.on_end is not None:
                self.on_end()

    def stop(self, error: OperationalError, reason: StopReason) -> ForwardRequest:
        """Record that this node cannot process the request. Return the exception that ends the view."""
        if self.stopped_by is None:
            self.stopped_by = error
            self.reason = reason
            is_write_on_replica = reason is StopReason.NODE and isinstance(error, NotPrimaryError)
            if is_write_on_replica or reason is StopReason.STALE_SNAPSHOT:
                self._remember_writing_view()
        return ForwardRequest(error)

    def is_stopped(self) -> bool:
        return self.stopped_by is not None

    @property
    def tracks_side_effects(self) -> bool:
        """False if no attempt can follow, and no earlier one has left anything to skip."""
        return not self.has_written or self.side_effects.has_skips

    @property
    def must_defer_side_effect(self) -> bool:
        """True if a hook or a mail is left to the next attempt. After a commit, there is none."""
        if self.has_written:
            return False
        if self.defers_side_effects or self.is_stopped():
            return True
        return self.expects_stop is not None and self.expects_stop()

    def stop_for_side_effect(self) -> ForwardRequest:
        return self.stop(OperationalError("Hooks and mails are left to the primary."), StopReason.OPTIONAL)

    def marker(self, *, has_saved_rows: bool) -> Marker:
        """Return the marker for a commit. `has_saved_rows` means that it certainly has the site's own rows."""
        is_saved = has_saved_rows and (self.is_call or self.is_in_view)
        return Marker(self.id + self.receiver_key, self.is_repeated, is_saved)

    @contextmanager
    def in_view(self) -> Iterator[None]:
        was_in_view = self.is_in_view  # a view may call another one
        self.is_in_view = True
        try:
            yield
        finally:
            self.is_in_view = was_in_view

    def record_commit(self, alias: str) -> None:
        self.written.add(alias)
        self.commits.pop(alias, None)
        self._remember_writing_view()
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

    def forget_writes(self) -> None:
        """Let the request start again, because its next attempt will not repeat the writes so far."""
        self.has_written = False
        self.written.clear()
        self.commits.clear()
        self.cache_changes.clear()
        if self.on_end is not None:
            self.on_end()
            self.on_end = None

    def _remember_writing_view(self) -> None:
        if self.begun_without_lock and self.request is not None and self.request.resolver_match is not None:
            _writing_views.add((self.request.method, self.request.resolver_match.route))


_current: ContextVar[RequestState | None] = ContextVar("litefs_django_request", default=None)
_had_request: ContextVar[bool] = ContextVar("litefs_django_had_request", default=False)
_handles_errors: ContextVar[bool] = ContextVar("litefs_django_handles_not_primary", default=False)

if hasattr(os, "register_at_fork"):  # Windows imports this module, too
    # A child of a view is no part of the request: it cannot forward it.
    os.register_at_fork(after_in_child=partial(_current.set, None))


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
def suspended() -> Iterator[None]:
    """Run the block as if outside of the request. Its writes neither stop the request nor prevent a restart."""
    token = _current.set(None)
    try:
        yield
    finally:
        _current.reset(token)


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


def raise_if_stopped(*, before_write: bool) -> None:
    """Raise ForwardRequest again if it has ended the view: other code may have caught it, and may go on to write.

    Before a write, also stop a request that must not write on this node.
    """
    state = get()
    if state is None:
        return
    if state.stopped_by is not None:
        raise ForwardRequest(state.stopped_by)
    if before_write and not state.may_write:
        raise state.stop(OperationalError("Only the node that runs the view may write."), StopReason.NODE)


def leave_to_primary(message: str) -> None:
    """Stop the view, so that the primary runs it. Do nothing if the request cannot be forwarded any more."""
    state = get_forwardable()
    if state is None or state.has_written or state.skips_optional_writes:
        return
    raise state.stop(OperationalError(message), StopReason.OPTIONAL)


def forbid_repeat() -> None:
    """Let the current request never start again. Stop it if an earlier run may have got this far."""
    state = get()
    if state is None:
        return
    raise_if_stopped(before_write=True)
    state.may_repeat = False
    if state.is_repeated or state.may_have_run:
        error = OperationalError("A former primary may have run this function with @never_repeat.")
        raise state.stop(error, StopReason.NODE)
    if conf.is_enabled():
        # A planned change of the primary then waits for the request.
        state.record_write()


def may_have_run() -> bool:
    """Return True if a former primary may have run the current request, which then must not write."""
    state = get()
    return state is not None and state.may_have_run


def begin_view(alias: str, *, has_mode: bool = False) -> ViewTransaction | None:
    """Return the kind of the transaction that begins, or None if it is not the one of ATOMIC_REQUESTS.

    ATOMIC_REQUESTS begins the first transaction after URL resolution. `has_mode` is True if the site has set
    `transaction_mode`.
    """
    state = get()
    if state is None or state.request is None or alias in state.begun_views:
        return None
    match = state.request.resolver_match
    if match is None or alias in getattr(match.func, "_non_atomic_requests", ()):
        return None
    state.begun_views.add(alias)
    # After a commit, the request could not run again if another writer outdates the view's snapshot.
    needs_lock = state.has_written and (has_mode or has_view_written(state.request.method, match.route))
    if state.is_write or needs_lock:
        return ViewTransaction.WRITES
    state.begun_without_lock.add(alias)
    return ViewTransaction.READS


def end_transaction(alias: str) -> None:
    """Record the end of the transaction that `begin_view` has begun."""
    if state := get():
        state.begun_without_lock.discard(alias)


def has_view_written(method: str | None, route: str) -> bool:
    """Return True if this process has seen the view itself write, in the transaction of ATOMIC_REQUESTS."""
    return (method, route) in _writing_views


def record_unknown_commit(error: CommitOutcomeUnknown) -> None:
    if state := get():
        state.record_commit(error.alias)
        if state.unknown_commit_error is None:
            state.unknown_commit_error = error


def record_commit_elsewhere() -> None:
    """Record a commit to another database, which would happen twice if the request were forwarded."""
    if state := get():
        state.record_write()
