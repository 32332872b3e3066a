"""Lets async code outside of views, such as a consumer of Channels, read what this replica has received.

A message about a new row is faster than replication while a long read keeps LiteFS from applying the transaction. A
view has the position cookie for that, and can be forwarded. Other code has neither, so it waits.
"""

from __future__ import annotations

import os
import time

from asgiref.sync import SyncToAsync

from litefs_django._litefs.errors import MountError
from litefs_django._litefs.system.node_file import NOT_WAITING
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.reading.making_room import is_caller_reading

_PAUSE = 0.002  # seconds between two checks of the node file
_POSITION_INTERVAL = 0.1  # seconds between two checks of the position, each of which is work for LiteFS
_MAX_WAIT = 60.0  # seconds; MAX_REPLICATION_WAIT can be infinite
_CANCELLATION = 3.0  # seconds after MAX_REPLICATION_WAIT in which long_reads.py ends a read


def wait_until_applied(file: DatabaseFile) -> None:
    """Make a consumer wait until LiteFS has applied what it has received. Call this outside of a transaction."""
    if file.node_file.waiting_since() <= NOT_WAITING or not _is_consumer() or is_caller_reading():
        return
    deadline = time.monotonic() + min(file.settings.max_replication_wait, _MAX_WAIT) + _CANCELLATION
    first = _position(file)
    next_check = time.monotonic() + _POSITION_INTERVAL
    while file.node_file.waiting_since() > NOT_WAITING:
        now = time.monotonic()
        if now >= deadline:
            return
        time.sleep(_PAUSE)
        if now >= next_check:
            next_check = now + _POSITION_INTERVAL
            if _position(file) != first:
                # Nothing blocks LiteFS, but the stream of new transactions may never end.
                deadline = min(deadline, now + file.settings.read_your_writes_timeout)


def _is_consumer() -> bool:
    """True in sync_to_async(), outside of HTTP. A plain thread could wait for the read of the one that started it."""
    is_async = getattr(SyncToAsync.threadlocal, "main_event_loop_pid", 0) == os.getpid()
    return is_async and not current_request.is_in_response()


def _position(file: DatabaseFile) -> object:
    try:
        return file.mount.position(file.path.name)
    except MountError:
        return None
