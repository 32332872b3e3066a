"""A thread that removes this node's read-only copies of uploads that any node has deleted, or a restore has undone."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from functools import cache

from django.db import connections

from litefs_django import conf
from litefs_django._litefs.system.threads import Loop
from litefs_django.files import read_only_copies

logger = logging.getLogger("litefs_django.files")

_INTERVAL = 5.0  # seconds


def start(**kwargs: object) -> None:
    """Start the thread, unless this process has it."""
    with suppress(RuntimeError):  # the process has too many threads; the next request tries again
        _start_in(os.getpid())


@cache
def _start_in(process: int) -> None:
    """Start the thread once for each process id: a forked worker does not inherit it."""
    if conf.is_enabled() and not conf.is_test_run():
        Loop("upload-copies", _Sweeper().sweep, _INTERVAL).start()


class _Sweeper:
    """Logs only the first of several failures in a row."""

    def __init__(self) -> None:
        self._has_failed = False

    def sweep(self) -> None:
        try:
            read_only_copies.sweep()
            self._has_failed = False
        except Exception as error:  # as during a failover
            if not self._has_failed:
                logger.warning("Cannot remove the copies of deleted uploads, retrying: %s", error)
            self._has_failed = True
        finally:
            connections.close_all()
