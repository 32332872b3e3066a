"""A node's role and its commits, simulated on plain SQLite databases with any ENGINE."""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Any
from unittest.mock import patch

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.db.backends.utils import CursorWrapper

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.conf.settings import Node
from litefs_django.db.backends.sqlite3.error_handling import raise_for_request
from litefs_django.db.backends.sqlite3.sql_parser import explains_write
from litefs_django.exceptions import CommitOutcomeUnknown, NotPrimaryError
from litefs_django.health.rules import Rule
from litefs_django.health.status.results import NodeStatus
from litefs_django.version import __version__

PRIMARY = NodeStatus(name="primary", role="primary", primary="primary", lag=0.0, version=__version__)
REPLICA = NodeStatus(name="replica", role="replica", primary="primary", lag=0.0, version=__version__)
DISCONNECTED = Rule.REPLICA_BEHIND.problem("replica is not connected to a primary.", REPLICA.name)

_current: Simulation | None = None


class UnknownCommit(Enum):
    """The real outcome of a commit that raises CommitOutcomeUnknown."""

    SAVED = auto()
    LOST = auto()


class Simulation:
    """Intercepts the statements and the atomic() blocks of all threads.

    TestCase wraps each test in a transaction that a node would not have. So the site's outermost block stands for a
    transaction here, and a statement outside of such a block commits by itself.
    """

    def __init__(self) -> None:
        # Set until the next commit that changes a row, which then raises CommitOutcomeUnknown.
        self.unknown_commit: UnknownCommit | None = None
        self._is_replica = False
        self.has_primary = True
        # The number of `on_primary` blocks that are open. Meanwhile, all threads are on the primary.
        self._forwarded_count = 0
        # By connection, the number of its commit hooks before the site's outermost block.
        self._earlier_hooks: dict[Any, int] = {}
        # By connection, its `total_changes` before the first write of the current transaction.
        self._earlier_changes: dict[Any, int] = {}
        # The connections on which this class has raised an error. Django then marks TestCase's transaction as broken.
        self._failed: set[Any] = set()

    def status(self) -> NodeStatus:
        if not self._is_replica or self._forwarded_count:
            return PRIMARY
        return REPLICA if self.has_primary else replace(REPLICA, primary=None, lag=None)

    @contextmanager
    def as_replica(self, *, has_primary: bool) -> Iterator[None]:
        before = self._is_replica, self.has_primary
        self._is_replica = True
        self.has_primary = has_primary
        try:
            yield
        finally:
            self._is_replica, self.has_primary = before

    @contextmanager
    def on_primary(self) -> Iterator[None]:
        self._forwarded_count += 1
        try:
            yield
        finally:
            self._forwarded_count -= 1

    def execute(self, cursor: Any, sql: str, params: Any, run: Callable[[], Any]) -> Any:
        """Return `run()`, which executes the statement, unless the simulated node would raise an error."""
        connection = cursor.db
        self.repair(connection)
        if connection.needs_rollback or not is_replicated(connection) or not _is_write(connection, sql, params):
            return run()
        if not self.status().is_primary:
            self._failed.add(connection)
            return raise_for_request(_as_not_primary_error(connection.alias), connection.alias, sql)
        if is_in_transaction(connection):
            self._earlier_changes.setdefault(connection, connection.connection.total_changes)
        elif self.unknown_commit is not None:
            with transaction.atomic(connection.alias):  # `exit_block` raises the error
                self._earlier_changes[connection] = connection.connection.total_changes
                result = run()
                cursor.fetchall()  # the statement ends after the last row of RETURNING
            return result
        return run()

    def enter_block(self, block: Any, enter: Callable[[Any], None]) -> None:
        """Replace Atomic.__enter__(), which is `enter`."""
        connection: Any = transaction.get_connection(block.using)
        if not block._from_testcase and not is_in_transaction(connection):
            self.repair(connection)
            self._earlier_changes.pop(connection, None)
            self._earlier_hooks[connection] = len(connection.run_on_commit)
            # Inside TestCase's transaction, only a savepoint can be rolled back.
            block = transaction.Atomic(block.using, savepoint=True, durable=block.durable)
        enter(block)

    def exit_block(self, block: Any, leave: Callable[..., None], *exception: Any) -> None:
        """Replace Atomic.__exit__(), which is `leave`. Raise CommitOutcomeUnknown if the test has asked for that."""
        connection: Any = transaction.get_connection(block.using)
        exception_type = exception[0]
        is_outermost = len(_site_blocks(connection)) == 1
        commits = is_outermost and exception_type is None and not connection.needs_rollback
        if self.unknown_commit is None or not commits or not self._has_changed_rows(connection):
            leave(block, *exception)
            return
        # A node runs no hook after an unknown outcome.
        del connection.run_on_commit[self._earlier_hooks.get(connection, 0) :]
        connection.needs_rollback = self.unknown_commit is UnknownCommit.LOST
        leave(block, *exception)
        self.unknown_commit = None
        self._failed.add(connection)
        message = f"The commit to database {connection.alias!r} may or may not have been saved."
        raise CommitOutcomeUnknown(message, connection.alias)

    def _has_changed_rows(self, connection: Any) -> bool:
        """Return False after an UPDATE that finds no row, which save() tries first if the object has a primary key."""
        earlier = self._earlier_changes.get(connection)
        return earlier is not None and connection.connection.total_changes > earlier

    def repair(self, connection: Any) -> None:
        """Make TestCase's transaction usable again after one of this class's errors."""
        if connection in self._failed and not _site_blocks(connection):
            self._failed.discard(connection)
            connection.needs_rollback = False

    def repair_all(self) -> None:
        for connection in list(self._failed):
            self.repair(connection)


@contextmanager
def running() -> Iterator[Simulation]:
    """Yield the simulation, which nested helpers share."""
    global _current
    if _current is not None:
        yield _current
        return
    if site_conf.is_enabled():
        raise ImproperlyConfigured(
            'litefs_django.testing needs tests without LiteFS. Remove TEST["NAME"] in DATABASES.'
        )
    _current = Simulation()
    try:
        with _intercepting(_current):
            yield _current
    finally:
        _current.repair_all()
        _current = None


def is_in_transaction(connection: Any) -> bool:
    """Return True if the site has begun a transaction."""
    is_manual = connection.connection is not None and not connection.autocommit and not connection.in_atomic_block
    return is_manual or bool(_site_blocks(connection))


@contextmanager
def _intercepting(current: Simulation) -> Iterator[None]:
    execute = CursorWrapper.execute
    executemany = CursorWrapper.executemany
    enter = transaction.Atomic.__enter__
    leave = transaction.Atomic.__exit__

    def execute_one(cursor: Any, sql: str, params: Any = None) -> Any:
        return current.execute(cursor, sql, params, partial(execute, cursor, sql, params))

    def execute_many(cursor: Any, sql: str, param_list: Iterable[Any]) -> Any:
        rows = list(param_list)
        run = partial(executemany, cursor, sql, rows)
        return current.execute(cursor, sql, rows[0], run) if rows else run()

    def enter_block(block: Any) -> None:
        current.enter_block(block, enter)

    def exit_block(block: Any, *exception: Any) -> None:
        current.exit_block(block, leave, *exception)

    with (
        patch.object(node, "stand_in", current.status),
        patch.multiple(CursorWrapper, execute=execute_one, executemany=execute_many),
        patch.multiple(transaction.Atomic, __enter__=enter_block, __exit__=exit_block),
    ):
        yield


def _site_blocks(connection: Any) -> list[Any]:
    return [block for block in connection.atomic_blocks if not block._from_testcase]


def is_replicated(connection: Any) -> bool:
    """Return True if the database is on LiteFS in production.

    Without this app's ENGINE, each SQLite database counts: litefs_deploy sets the ENGINE only on the machines.
    """
    return bool(connection.alias in site_conf.databases() if site_conf.databases() else connection.vendor == "sqlite")


def _is_write(connection: Any, sql: str, params: Any) -> bool:
    """Return True if SQLite's program for the statement begins a write transaction, except for a temporary table."""
    if sql.lstrip().upper().startswith(("SELECT", "BEGIN", "PRAGMA")):
        return False
    try:
        with closing(connection.create_cursor()) as cursor:
            program = cursor.execute(f"EXPLAIN {sql}", params).fetchall()
    except sqlite3.Error:  # the statement itself will raise it
        return False
    return explains_write(program, ignores_temporary=True)


def _as_not_primary_error(alias: str) -> NotPrimaryError:
    primary = node.primary()
    where = f"The primary is {primary.name!r}." if primary else "No primary is known."
    message = f"Database {alias!r} cannot be written on node {REPLICA.name!r}. {where}"
    return NotPrimaryError(message, alias, Node(name=REPLICA.name, address=REPLICA.name), primary)
