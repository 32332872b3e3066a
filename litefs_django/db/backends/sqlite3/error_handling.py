"""The causes behind Django's OperationalError on LiteFS, and their effect on the current request."""

import re
import sqlite3
from contextlib import suppress
from functools import lru_cache
from typing import Any

from django.conf import settings
from django.core.signals import setting_changed
from django.db.utils import DatabaseErrorWrapper, OperationalError
from django.dispatch import receiver
from django.utils.module_loading import import_string

from litefs_django.db import current_request, dying_threads
from litefs_django.db.current_request import RequestState
from litefs_django.db.log import print_unsaved_record
from litefs_django.exceptions import NotPrimaryError, ReadCanceled

_WRITE = re.compile(r'(INSERT INTO|UPDATE|DELETE FROM) "?([^"\s(]+)"?')
_OUTDATED_SNAPSHOT = (
    "another connection has committed since this one began to read, for example in a loop over iterator(). Fetch the "
    "rows before you write, or put the whole loop into atomic()."
)


class StaleConnection(sqlite3.OperationalError):
    """LiteFS has stopped or this node's role has changed since the connection was opened. Nothing was run.

    `DatabaseWrapper` opens a new connection and runs the statement there.
    """

    def __init__(self, why: str) -> None:
        super().__init__(f"{why} This connection can no longer be used; Django opens a new one for its next query.")


class LiteFSUnavailable(sqlite3.OperationalError):
    """LiteFS does not serve the database on this node now. Nothing was committed."""


class WriteRejected(LiteFSUnavailable):
    """A program without the writer lock died in its commit while this write waited for it. Nothing was written."""


class CommitLost(LiteFSUnavailable):
    """This node has failed during the commit, and the cluster continues without it. Nothing was written."""


class UnconfirmedRead(LiteFSUnavailable):
    """The result of a statement depends on a commit that the cluster may lose, so the caller does not get it."""


class DiskFull(sqlite3.OperationalError):
    """LiteFS has no room left on this node. Nothing was written."""


class StandbyMissing(sqlite3.OperationalError):
    """No other node would have this write, and this node must not save alone. Nothing was written."""


class GuardedErrorWrapper(DatabaseErrorWrapper):
    """Django's translation of sqlite3's errors, for a guarded connection."""

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        if kind is None:
            return
        if isinstance(error, ReadCanceled):
            raise_for_request(error, error.alias)
        try:
            super().__exit__(kind, error, trace)
        except OperationalError as raised:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_GETTEMPPATH:
                raise OperationalError(
                    f"{error}: SQLite cannot create a temporary file. Set the environment variable TMPDIR to a "
                    "directory that this user can write to."
                ) from error
            if has_outdated_snapshot(raised):
                raised.args = (f"{error}: {_OUTDATED_SNAPSHOT}",)
            if was_not_run(raised):
                raise
            raise_for_request(raised, self.wrapper.alias)  # type: ignore[attr-defined]


# Causes that end with a restart of LiteFS or with another primary.
_FROM_FAILURE = (StaleConnection, LiteFSUnavailable)
# Causes that a request would meet again.
_LASTING = (DiskFull, StandbyMissing)


def basic_error_code(error: BaseException) -> int:
    """Return SQLite's result code without its details: SQLITE_IOERR for SQLITE_IOERR_WRITE. 0 for other errors."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def is_storage_error(error: BaseException) -> bool:
    """True for SQLite's errors that LiteFS, the disk or a damaged file cause, and not the statement or its process."""
    code = getattr(error, "sqlite_errorcode", 0)
    if basic_error_code(error) == sqlite3.SQLITE_IOERR:
        return code not in (sqlite3.SQLITE_IOERR_GETTEMPPATH, sqlite3.SQLITE_IOERR_NOMEM)
    return code in (sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def was_not_run(error: OperationalError) -> bool:
    """True if the connection was stale, so that the statement can run on a new one."""
    return isinstance(error.__cause__, StaleConnection)


def has_outdated_snapshot(error: OperationalError) -> bool:
    """True if the connection cannot write, because another one has committed since its first read."""
    return getattr(error.__cause__, "sqlite_errorcode", 0) == sqlite3.SQLITE_BUSY_SNAPSHOT


def raise_for_request(error: OperationalError, alias: str, sql: str = "") -> None:
    """Raise the error of a statement that cannot run on this node.

    Raise ForwardRequest instead if the current request can start again. Return if the statement can be skipped.
    """
    cause = error.__cause__
    is_for_cache = isinstance(error, NotPrimaryError) and _is_cache_write(sql)
    request = current_request.get_forwardable()
    # A view that starts again on the primary logs its record there.
    if request is None or not request.may_restart or request.skips_optional_writes:
        print_unsaved_record()
    if request is not None and is_for_cache:
        if request.may_restart and not request.skips_optional_writes:
            raise request.stop(error) from cause
    elif request is not None:
        _report_to_request(request, error, alias)
    # A replica skips a write of the cache if it cannot forward the request. The cache itself ignores errors of INSERT
    # and UPDATE, but not of DELETE, which removes expired entries.
    if is_for_cache and sql.startswith("DELETE"):
        return
    if isinstance(error, NotPrimaryError) and not current_request.is_in_response():
        dying_threads.watch(error)
    raise error from cause


def _report_to_request(request: RequestState, error: OperationalError, alias: str) -> None:
    """Raise ForwardRequest if another start of the view can avoid the error. Otherwise, record a node's failure."""
    is_failure = isinstance(error, NotPrimaryError | ReadCanceled) or isinstance(error.__cause__, _FROM_FAILURE)
    lacks_lock = alias in request.begun_without_lock
    # With the lock from the beginning of the transaction, no other writer could have outdated its snapshot.
    is_outdated = lacks_lock and has_outdated_snapshot(error)
    if request.may_restart and (is_failure or is_outdated):
        request.needs_writer_lock = is_outdated or (lacks_lock and isinstance(error, NotPrimaryError))
        raise request.stop(error) from error.__cause__
    if request.failure is None and (is_failure or isinstance(error.__cause__, _LASTING)):
        request.failure = error


def _is_cache_write(sql: str) -> bool:
    """Return True if Django's database cache writes to its table with this statement."""
    found = _WRITE.match(sql)
    return found is not None and found[2] in _cache_tables()


@lru_cache(maxsize=1)
def _cache_tables() -> frozenset[str]:
    # Importing this loads models, which need the database backend first.
    from django.core.cache.backends.db import BaseDatabaseCache

    tables = set()
    for cache in settings.CACHES.values():
        with suppress(ImportError, KeyError):  # Django reports it if the site uses this cache
            backend = import_string(cache["BACKEND"])
            if isinstance(backend, type) and issubclass(backend, BaseDatabaseCache):
                tables.add(str(cache.get("LOCATION", "")))
    return frozenset(tables)


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: object) -> None:
    if setting == "CACHES":
        _cache_tables.cache_clear()
