"""Completes the steps of Django's connection that a signal handler's exception has interrupted.

atomic() cleans up only after database errors. DESIGN.md describes the rest, under "Signals".

An outermost atomic() block takes these steps. The exception can arrive between any two of them:

1. set_autocommit(False) runs BEGIN, and then sets Django's `autocommit` to False. sqlite3's mode does not change.
2. Django sets `in_atomic_block`, runs the block, and clears that flag.
3. Django runs COMMIT or ROLLBACK.
4. set_autocommit(True) sets sqlite3's mode, which commits an open transaction, and then Django's `autocommit`.
"""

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
        begins_block = force_begin_transaction_with_broken_autocommit and not self._is_in_transaction()
        try:
            if autocommit and sys.exception() is not None and self._is_at_edge_of_atomic():
                # sqlite3 would commit, even if the block's ROLLBACK was interrupted.
                self._undo_atomic()
            super().set_autocommit(autocommit, force_begin_transaction_with_broken_autocommit)
        except BaseException:
            # In the second case, BEGIN has run, but Django's `autocommit` is unchanged.
            if self._is_at_edge_of_atomic() or (begins_block and self.autocommit and self._is_in_transaction()):
                self._undo_atomic()
            raise

    def get_autocommit(self) -> bool:
        if self._is_at_edge_of_atomic() and not self._is_in_transaction():
            # Step 4 has not run.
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

    def _is_at_edge_of_atomic(self) -> bool:
        """True between steps 1 and 4, except in the block. The site's own set_autocommit(False) changes both modes."""
        is_off = self._is_guarded and not self.autocommit and not self.in_atomic_block
        return is_off and self.connection is not None and self.connection.isolation_level is None

    def _undo_atomic(self) -> None:
        if self._is_in_transaction():
            self.rollback()
        self.autocommit = True
