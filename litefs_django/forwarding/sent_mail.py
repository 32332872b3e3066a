"""Keeps a request that starts again from sending the same mail twice."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

from django.core.mail.backends.base import BaseEmailBackend
from django.db import connections

from litefs_django.db import current_request
from litefs_django.db.side_effects import describe_mail

# True in a backend, which may pass its mails on to another one.
_is_sending: ContextVar[bool] = ContextVar("litefs_django_mail", default=False)


def track() -> None:
    """Wrap each mail backend, also those that are imported later. send_mass_mail() calls no method of its messages."""
    BaseEmailBackend.__init_subclass__ = classmethod(_wrap_new)  # type: ignore[assignment,method-assign]
    for backend in BaseEmailBackend.__subclasses__():
        _wrap(backend)


def _wrap_new(backend: Any, /, **kwargs: Any) -> None:
    super(BaseEmailBackend, backend).__init_subclass__(**kwargs)
    _wrap(backend)


def _wrap(backend: Any) -> None:
    # Wrapping the abstract method would hide the real one from a class that has this one as its first base.
    is_abstract = backend.send_messages is BaseEmailBackend.send_messages
    if not is_abstract and not hasattr(backend.send_messages, "litefs_records"):
        backend.send_messages = _sending_once(backend.send_messages)
    for subclass in backend.__subclasses__():
        _wrap(subclass)


def _sending_once(send: Callable[..., int]) -> Callable[..., int]:
    """Wrap send_messages(), so that it skips the mails of an earlier attempt, or leaves them to the next one."""

    @wraps(send)
    def wrapper(backend: BaseEmailBackend, *args: Any, **kwargs: Any) -> int:
        state = current_request.get()
        if state is None or not state.tracks_side_effects or _is_sending.get() or not args or not args[0]:
            return send(backend, *args, **kwargs)
        messages = list(args[0])
        name = "\n".join(map(describe_mail, messages))
        if state.side_effects.skip(name):
            return len(messages)
        if state.must_defer_side_effect:
            if state.is_stopped():  # an exception would interrupt the cleanup of the view or of a middleware
                return len(messages)
            raise state.stop_for_side_effect()
        pending = _count_pending()
        token = _is_sending.set(True)
        try:
            count = send(backend, messages, *args[1:], **kwargs)
        finally:
            _is_sending.reset(token)
        # A backend that stores the mail in a table or in a hook has sent nothing: that may still be rolled back.
        if count and state.stopped_by is None and not state.has_written and _count_pending() == pending:
            state.side_effects.add(name)
        return count

    wrapper.litefs_records = True  # type: ignore[attr-defined]
    return wrapper


def _count_pending() -> int:
    """Return a number that grows with each changed row and each hook of this thread's open transactions."""
    count = 0
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block and not connection.closed_in_transaction:
            count += len(connection.run_on_commit) + getattr(connection.connection, "total_changes", 0)
    return count
