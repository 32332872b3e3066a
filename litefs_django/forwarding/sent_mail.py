"""A request that starts again does not send the same mail again."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from django.core.mail import EmailMessage
from django.db import connections

from litefs_django import current_request


def track() -> None:
    if not hasattr(EmailMessage.send, "litefs_records"):
        EmailMessage.send = _sending_once(EmailMessage.send)  # type: ignore[method-assign]


def _sending_once(send: Callable[..., int]) -> Callable[..., int]:
    @wraps(send)
    def wrapper(message: EmailMessage, *args: Any, **kwargs: Any) -> int:
        state = current_request.get()
        if state is None:
            return send(message, *args, **kwargs)
        if state.defers_side_effects:
            raise state.stop_for_side_effect()
        # A mail with another text is sent: only the last attempt's link or code is saved.
        parts = [str(message.body), getattr(message, "alternatives", ()), message.attachments]
        name = repr((message.recipients(), str(message.subject), parts))
        if state.side_effects.skip(name):
            return 1
        pending = _count_pending()
        count = send(message, *args, **kwargs)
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
