"""Waiting for a state that no event announces."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_for(look: Callable[[], T], timeout: float, pause: float = 0.2) -> T:
    """Call `look` until its result is true, or for `timeout` seconds. Return the last result."""
    deadline = time.monotonic() + timeout
    while True:
        found = look()
        if found or time.monotonic() >= deadline:
            return found
        time.sleep(pause)
