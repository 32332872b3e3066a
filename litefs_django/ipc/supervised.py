"""The flag of the processes that litefs_run starts in order to serve: the restore, the migrations and the server."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "LITEFS_SUPERVISED"


def is_supervised() -> bool:
    return VARIABLE in os.environ


@contextmanager
def pretending() -> Iterator[None]:
    """Set the flag during the block. The supervisor and its workers must not inherit it."""
    was_set = is_supervised()
    os.environ.setdefault(VARIABLE, "1")
    try:
        yield
    finally:
        if not was_set:
            del os.environ[VARIABLE]
