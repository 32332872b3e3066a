"""A thread that removes this node's read-only copies of uploads that any node has deleted, or a restore has undone."""

from __future__ import annotations

import logging
import os
import threading
import time
from functools import cache

from django.db import connections

from litefs_django import conf
from litefs_django.files import read_only_copies

logger = logging.getLogger("litefs_django.files")

_INTERVAL = 5.0  # seconds


def start(**kwargs: object) -> None:
    """Start the thread, unless this process has it."""
    _start_in(os.getpid())


@cache
def _start_in(process: int) -> None:
    if conf.is_enabled() and not conf.is_test_run():
        threading.Thread(target=_run, name="litefs-upload-copies", daemon=True).start()


def _run() -> None:
    has_failed = False
    while True:
        time.sleep(_INTERVAL)
        try:
            _sweep()
            has_failed = False
        except Exception as error:
            if not has_failed:
                logger.warning("Cannot remove the copies of deleted uploads, retrying: %s", error)
            has_failed = True


def _sweep() -> None:
    try:
        read_only_copies.sweep()
    finally:
        connections.close_all()
