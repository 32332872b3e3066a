"""Runs a change on the primary, exactly once. A replica calls the primary's server, like @runs_on_primary."""

import base64
import errno
import logging
import math
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from django.db import DatabaseError, transaction

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.conf.directories import free_space
from litefs_django.db.backends.sqlite3.error_handling import DiskFull
from litefs_django.directories import database
from litefs_django.directories.changes import Changes
from litefs_django.directories.tree import as_error
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.forwarding import function_calls
from litefs_django.system.errors import MountError

logger = logging.getLogger("litefs_django.directories")

SPARE_SPACE = 32 << 20  # bytes that files leave free for the other databases
_PAUSE = 0.05  # seconds between two attempts
_KEEP_CALLS = 86400 * 10**9  # nanoseconds for which the id of a change is stored

_outage_noticed_at = -math.inf  # the time.monotonic() at which a change has last found no primary


class AppliedChange(NamedTuple):
    txid: int  # of a transaction at or after the change
    seconds_until_sweep: float | None


# Makes one attempt to run a replica's change on the primary. It takes the arguments of `apply`.
Sender = Callable[[str, str, str, Sequence[Any], bytes], AppliedChange]


def run(directory: str, name: str, arguments: Sequence[Any], data: bytes, send: Sender) -> AppliedChange:
    """Call a method of `Changes`. Raise its OSError, EROFS if nothing was saved, or EIO if that is unknown."""
    global _outage_noticed_at
    call = f"{_as_id_prefix(time.time_ns())}-{secrets.token_hex(8)}"
    if not database.is_on_litefs():
        return apply(call, directory, name, arguments, data)
    timeout = site_conf.get_settings().forwarding_timeout
    deadline = time.monotonic() + timeout
    # While a change waits, Linux blocks lookups in its directory. So only the first ones of an outage wait.
    if time.monotonic() < _outage_noticed_at + timeout and node.primary() is None:
        _outage_noticed_at = time.monotonic()
        raise as_error(errno.EROFS)
    may_be_saved = False
    while True:
        try:
            is_local = node.is_primary() or len(site_conf.get_settings().cluster.data_nodes) == 1
            attempt = apply if is_local else send
            outcome = attempt(call, directory, name, arguments, data)
        except (DatabaseError, MountError) as error:
            if isinstance(error.__cause__, DiskFull) and not may_be_saved:
                raise as_error(errno.ENOSPC) from error
            if isinstance(error, CommitOutcomeUnknown):
                may_be_saved = True
            if time.monotonic() > deadline:
                logger.error("cannot change the shared directory %r: %s", directory, error)
                _outage_noticed_at = time.monotonic()
                raise as_error(errno.EIO if may_be_saved else errno.EROFS) from error
            time.sleep(_PAUSE)
        else:
            _outage_noticed_at = -math.inf
            return outcome


def send_to_server(call: str, directory: str, name: str, arguments: Sequence[Any], data: bytes) -> AppliedChange:
    from litefs_django.forwarding import function_caller  # a primary never needs its memory

    encoded = base64.b64encode(data).decode()
    result = function_caller.call(_REMOTE_NAME, [call, directory, name, arguments, encoded], {}, catches_up=False)
    return AppliedChange(*result)


def apply_change(call: str, directory: str, name: str, arguments: Sequence[Any], encoded: str) -> AppliedChange:
    """Run a replica's change. Replicas call this function by its dotted path."""
    return apply(call, directory, name, arguments, base64.b64decode(encoded))


_REMOTE_NAME = function_calls.register(apply_change)


def apply(call: str, directory: str, name: str, arguments: Sequence[Any], data: bytes) -> AppliedChange:
    """Run the change in one transaction, unless the database already has the id `call`."""
    with database.connected() as connection:
        with transaction.atomic(database.ALIAS), connection.cursor() as cursor:
            changes = Changes(cursor, directory, data)
            _migrate(changes)
            is_first_attempt = _record_attempt(changes, call) == 1
            if is_first_attempt:
                if data and database.is_on_litefs():
                    check_space(len(data))
                getattr(changes, name)(*arguments)
            changes.rows("DELETE FROM litefs_calls WHERE id < %s", _as_id_prefix(time.time_ns() - _KEEP_CALLS))
            seconds_until_sweep = changes.seconds_until_sweep()
        txid = 0
        if database.is_on_litefs():
            with suppress(MountError):  # LiteFS has stopped since, but the change is saved
                txid = connection.database_file.last_txid()
    return AppliedChange(txid, seconds_until_sweep)


def _migrate(changes: Changes) -> None:
    """Create or update the tables. Each change checks them, because a restore or an import can bring old ones back."""
    version = changes.tables_version()
    if version > database.VERSION:
        logger.error("cannot change the shared directories: a later release has written them (version %d)", version)
        raise as_error(errno.EROFS)
    for number, statements in enumerate(database.MIGRATIONS[version:], version + 1):
        for sql in (*statements, f"PRAGMA user_version = {number}"):
            changes.rows(sql)


def _as_id_prefix(nanoseconds: int) -> str:
    """Return a time with a fixed width, so that the ids of calls sort by their age."""
    return f"{nanoseconds:020}"


def _record_attempt(changes: Changes, call: str) -> int:
    """Return the number of this attempt. A repeated call writes, too: its commit then confirms that of the first."""
    insert = "INSERT INTO litefs_calls (id, attempts) VALUES (%s, 1)"
    changes.rows(f"{insert} ON CONFLICT (id) DO UPDATE SET attempts = attempts + 1", call)
    ((attempts,),) = changes.rows("SELECT attempts FROM litefs_calls WHERE id = %s", call)
    return int(attempts)


def check_space(size: int) -> None:
    """Raise ENOSPC unless this node can store so many bytes: in the database, and in LiteFS's transaction files."""
    free = free_space(site_conf.get_settings().data_path)
    if free is not None and free < 2 * size + SPARE_SPACE:
        raise as_error(errno.ENOSPC)
