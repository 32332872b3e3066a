"""Distinguishes a replaced file from a new upload with a deleted file's name (DESIGN.md)."""

from __future__ import annotations

import time
from contextvars import ContextVar

# The name that the site's code has last deleted or found missing. A file that it then saves there is a replacement.
_cleared: ContextVar[str | None] = ContextVar("cleared", default=None)
# The time.time_ns() of the request's start, or of its last save().
_reset_at: ContextVar[int] = ContextVar("reset_at", default=0)


def expect_replacement(name: str) -> None:
    _cleared.set(name)


def is_replacement(name: str, removed_at: int = 0) -> bool:
    """Return True if the site's code has just cleared this name, to save a new version of the file.

    `removed_at` is the time.time_ns() at which this thread has removed the file without the storage.
    """
    return _cleared.get() == name or removed_at > _reset_at.get()


def expect_no_replacement(**kwargs: object) -> None:
    _cleared.set(None)
    _reset_at.set(time.time_ns())
