"""Record what a request commits to databases that are not on LiteFS.

Such a request must not be forwarded afterwards, because the primary would commit the same again.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper

from litefs_django.conf import site_conf
from litefs_django.db import current_request
from litefs_django.db.write_detection import as_text, calls_writing_function, find_writing_functions, may_write


def track_commits() -> None:
    """Watch the statements of all current and later connections of other engines."""
    connection_created.connect(_add_wrapper, dispatch_uid=__name__)
    for connection in connections.all(initialized_only=True):
        _add_wrapper(connection)
    if not hasattr(CursorWrapper.callproc, "__wrapped__"):
        CursorWrapper.callproc = _track_procedures(CursorWrapper.callproc)  # type: ignore[method-assign]


def _add_wrapper(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    if not site_conf.uses_litefs(connection.settings_dict) and _track_statement not in connection.execute_wrappers:
        # First, because connection.execute_wrapper() removes the last one when its block ends.
        connection.execute_wrappers.insert(0, _track_statement)
        find_writing_functions(connection)


def _track_statement[T](execute: Callable[..., T], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> T:
    connection = context["connection"]
    if current_request.get() is None or not may_write(connection, sql):
        return execute(sql, params, many, context)
    return _write(connection, lambda: execute(sql, params, many, context), many=many)


def _track_procedures[T](callproc: Callable[..., T]) -> Callable[..., T]:
    """Return `callproc` with tracking, because Django calls no execute wrappers for it."""

    @wraps(callproc)
    def tracked(cursor: CursorWrapper, procname: Any, *args: Any, **kwargs: Any) -> T:
        connection = cursor.db
        if current_request.get() is None or site_conf.uses_litefs(connection.settings_dict):
            return callproc(cursor, procname, *args, **kwargs)
        call = f"{as_text(connection, procname)}("
        # PostgreSQL's driver calls a function in a SELECT.
        if connection.vendor == "postgresql" and not calls_writing_function(connection, call):
            return callproc(cursor, procname, *args, **kwargs)
        return _write(connection, lambda: callproc(cursor, procname, *args, **kwargs))

    return tracked


def _write[T](connection: BaseDatabaseWrapper, execute: Callable[[], T], *, many: bool = False) -> T:
    current_request.raise_if_stopped()
    try:
        result = execute()
    except BaseException:
        # A statement that fails has written nothing, unless it ran for several rows or its result was lost.
        if many or not connection.is_usable():
            _record(connection)
        raise
    _record(connection)
    return result


def _record(connection: BaseDatabaseWrapper) -> None:
    """Record the commit of this write, at the end of its transaction if there is one."""
    if not connection.in_atomic_block:
        current_request.record_commit_elsewhere()
        return
    if not _will_record_commit(connection):
        connection.on_commit(current_request.record_commit_elsewhere)
        # Move the hook to the front, because an error in another hook skips those after it.
        hook = connection.run_on_commit.pop()
        connection.run_on_commit.insert(0, hook)


def _will_record_commit(connection: BaseDatabaseWrapper) -> bool:
    """Return True if the first hook records the commit, and no rollback can remove it but keep the current write."""
    if not connection.run_on_commit:
        return False
    savepoint_ids, function, *_ = connection.run_on_commit[0]
    return function is current_request.record_commit_elsewhere and savepoint_ids.issubset(connection.savepoint_ids)
