"""Completes the steps of Django's connection that a signal handler's exception has interrupted.

atomic() cleans up only after database errors. DESIGN.md describes the rest, under "Signals".
"""

from __future__ import annotations

import sys

from django.db.backends.sqlite3 import base
from django.db.utils import Error


class InterruptibleWrapper(base.DatabaseWrapper):
    """Django's connection, which leaves no transaction open if an exception interrupts atomic()."""

    _thread_sharing_count: int
    # True if the connection was opened on LiteFS. The settings cannot tell: Django's test runner changes NAME later.
    _is_guarded = False

    @property
    def allow_thread_sharing(self) -> bool:
        """As Django's, without its lock. In Python 3.14, the exception can leave that lock taken."""
        return self._thread_sharing_count > 0

    def set_autocommit(self, autocommit: bool, force_begin_transaction_with_broken_autocommit: bool = False) -> None:
        """Roll back if the beginning or the end of an outermost atomic() block is interrupted. Both call this."""
        begins = force_begin_transaction_with_broken_autocommit and not self._is_in_transaction()
        try:
            if autocommit and sys.exception() is not None and self._is_beside_atomic():
                # sqlite3 would commit, even if the block's ROLLBACK was interrupted.
                self._undo_atomic()
            super().set_autocommit(autocommit, force_begin_transaction_with_broken_autocommit)
        except BaseException:
            if self._is_beside_atomic() or (begins and self.autocommit and self._is_in_transaction()):
                self._undo_atomic()
            raise

    def get_autocommit(self) -> bool:
        if self._is_beside_atomic() and not self._is_in_transaction():
            # The last step of atomic() has not run.
            self.autocommit = True
        return super().get_autocommit()

    def savepoint_rollback(self, sid: str) -> None:
        try:
            super().savepoint_rollback(sid)
        except BaseException as error:
            if self._is_guarded and self.in_atomic_block and not isinstance(error, Error):
                # The outer block must not commit a part of the inner one.
                self.needs_rollback = True
            raise

    def close(self) -> None:
        # Keep no reference to an idle connection: that would keep it out of the pool.
        busy = self.connection if self._is_in_transaction() else None
        try:
            super().close()
        except BaseException:
            if busy is not None and (self.connection is None or self.closed_in_transaction):
                # Django takes the connection for closed, and would never end its transaction.
                busy.close()
            raise

    def _is_in_transaction(self) -> bool:
        return self._is_guarded and self.connection is not None and self.connection.reads.was_in_transaction

    def _is_beside_atomic(self) -> bool:
        """True just before or after an outermost block, which turns autocommit off for Django, but not for sqlite3."""
        is_off = self._is_guarded and not self.autocommit and not self.in_atomic_block
        return is_off and self.connection is not None and self.connection.isolation_level is None

    def _undo_atomic(self) -> None:
        if self._is_in_transaction():
            self.rollback()
        self.autocommit = True
