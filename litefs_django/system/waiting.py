"""Waiting for a state that no event announces."""

import time
from collections.abc import Callable


def wait_for[T](look: Callable[[], T], timeout: float, pause: float = 0.2) -> T:
    """Call `look` until its result is true, or for `timeout` seconds. Return the last result."""
    deadline = time.monotonic() + timeout
    while True:
        found = look()
        if found or time.monotonic() >= deadline:
            return found
        time.sleep(pause)
