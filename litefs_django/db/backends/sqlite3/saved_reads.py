"""Holds the result of a statement back until the cluster keeps all that it may show (DESIGN.md, "Saved reads").

SQLite shows a commit before the standby has received it, and a failover can still lose that commit. The reader may
have mailed a link to its row by then, and the next primary gives the row's id to another one.

A result waits only if the database has changed since the connection's last wait.
"""

import math
import time
from collections.abc import Callable
from functools import partial

from django.apps import apps

from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.db import current_request, loading
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
from litefs_django.db.backends.sqlite3.error_handling import StaleConnection, UnconfirmedRead
from litefs_django.db.backends.sqlite3.reading import catching_up
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing import standby_wait, txids
from litefs_django.db.backends.sqlite3.writing.outcome_wait import PAUSE
from litefs_django.db.backends.sqlite3.writing.standby_wait import NoStandby, NotOnStandby, UnconfirmedReads
from litefs_django.db.backends.sqlite3.writing.transaction import Transaction
from litefs_django.system.errors import MountError
from litefs_django.system.waiting import wait_for

# True once this process has read on the primary. Its views and threads may continue after the role has gone.
_has_been_primary = False


class SavedReads:
    """The waits of one connection."""

    def __init__(self, role: RoleTracker, transaction: Transaction) -> None:
        self._role = role
        self._transaction = transaction
        self._file = role.database_file
        settings = self._file.settings
        # The shared directories ask the primary themselves, and must stay readable on each node.
        has_rows = self._file.path.name != DIRECTORIES_DATABASE.name
        self._is_needed = has_rows and settings.cluster.is_listed and bool(settings.synchronous_mode)
        # The last state of the database that is known to be saved, and its TXID if the wait has found that.
        self._saved_state: object = None
        self._txid: int | None = None

    def wait(self, end_read: Callable[[], None] | None = None) -> None:
        """Return once the last statement's result is saved. Call this before the caller gets it. Raise UnconfirmedRead.

        Pass `end_read`, which must release the connection's read lock, if the statement can run again. After a change
        of the primary, the call then waits until the node has only saved data again, and raises StaleConnection.
        """
        if current_request.may_read_unconfirmed():
            return
        try:
            if self._is_needed and self._role.is_writable:
                self._wait_on_primary()
            elif self._is_needed:
                self._check_on_replica()
        except NoStandby as error:
            raise self._as_error(error) from None
        except NotOnStandby as error:
            # A view in READS need not wait here: it starts again on another node.
            if end_read is not None and not _is_in_reads():
                # LiteFS cannot follow the next primary during a read.
                end_read()
                if wait_for(partial(_is_saved, self._file), self._file.settings.forwarding_timeout, PAUSE):
                    raise StaleConnection("This node's role has changed during a read.") from None
            raise self._as_error(error) from None
        if request := current_request.get():
            request.reads[self._file.alias] = self._txid

    def must_check_snapshot(self) -> bool:
        """Return True if a transaction on this connection should call `wait` as soon as it has begun.

        Waiting at the first read is too late: a replica cannot confirm its copy while the primary changes, and only
        BEGIN can run again. On the primary, a planned change confirms all reads.
        """
        if not self._is_needed or self._role.is_writable or current_request.may_read_unconfirmed():
            return False
        return self._must_check_replica()

    def _as_error(self, reason: NotOnStandby) -> UnconfirmedRead:
        node = self._file.settings.cluster.this_name
        return UnconfirmedRead(
            f"Cannot read database {self._file.alias!r} on node {node!r}, because its last change may be lost: "
            f"{reason}. Run manage.py litefs_status."
        )

    def _wait_on_primary(self) -> None:
        """Wait for the standby. Raise NotOnStandby."""
        global _has_been_primary
        role = self._role
        # The statement has seen this state, or an earlier one.
        state = self._transaction.wal_index.read_state()
        if state is not None and state == self._saved_state:
            return
        _has_been_primary = True
        reads = UnconfirmedReads(self._file, role.received_file, self._transaction.wal_index)
        try:
            self._wait_for_standby(reads)
        except NoStandby:
            if not _may_read_without_standby():
                raise
            self._saved_state = self._txid = None
            return
        # If this process was paused after the statement, the confirmation may be that of a later grant.
        if role.is_unusable() or role.node_file.role_changes() > role.role_changes + 1:
            raise NotOnStandby(standby_wait.ROLE_LOST)
        self._txid = reads.txid
        self._saved_state = state

    def _wait_for_standby(self, reads: UnconfirmedReads) -> None:
        """Wait as long as a commit would. Without a standby, wait as long as a request would. Raise NotOnStandby."""
        locks = self._transaction.locks
        # The next standby may need a copy of the database, which LiteFS cannot make during a write transaction.
        limit = locks.timeout if locks.has_writer_lock else math.inf
        began = time.monotonic()
        for pause in standby_wait.pauses(self._file):
            try:
                if reads.are_received():
                    return
            except NoStandby:
                if time.monotonic() > began + self._file.settings.forwarding_timeout or _may_read_without_standby():
                    raise
            if time.monotonic() > began + limit:
                raise NoStandby(f"no other node has received it in {limit:g} s")
            reads.sleep(pause)

    def _check_on_replica(self) -> None:
        """Raise NotOnStandby unless this node's copy is saved. It may be ahead of the standby's."""
        if not self._must_check_replica():
            return
        state = self._role.changes.last_commit()
        if state is not None and state == self._saved_state:
            return
        if _is_loading():
            return
        if not self._has_recorded_each_commit():
            raise NotOnStandby(standby_wait.ROLE_LOST)
        if doubt := _find_doubt(self._file):
            raise NotOnStandby(doubt)
        self._saved_state = state

    def _must_check_replica(self) -> bool:
        """Return False outside of views in a server that was never the primary, as in the threads of READS."""
        if self._role.generation is None:  # only litefs_run has the relays, through which a node asks the primary
            return False
        if _has_been_primary or current_request.get() is not None or not catching_up.is_exempt():
            return True
        grant = self._role.received_file.grant()
        # A former primary keeps its own history until it follows the next one.
        return bool(grant) and grant == self._role.node_file.history()

    def _has_recorded_each_commit(self) -> bool:
        """Return False if SQLite shows a commit without a TXID, as on a former primary whose LiteFS hangs."""
        state = self._transaction.wal_index.read_state()
        if state is None or not state.frames:
            return True
        try:
            return txids.has_led_to(self._file, self._file.last_txid(), state)
        except MountError:
            return False


def _is_loading() -> bool:
    """Return True while Django loads the site. A node must be able to start while the cluster saves nothing."""
    return not apps.ready or loading.is_loading()


def _is_in_reads() -> bool:
    request = current_request.get()
    return request is not None and request.may_restart


def _may_read_without_standby() -> bool:
    return _is_in_reads() or _is_loading()


def _is_saved(file: DatabaseFile) -> bool:
    return not _find_doubt(file)


def _find_doubt(file: DatabaseFile) -> str:
    """Return why the cluster may lose this node's last transaction; "" if it is saved."""
    # Most servers never need this module's HTTP clients.
    from litefs_django.db.backends.sqlite3.read_confirmation import ReadConfirmation

    # The standby's last confirmations remain true after this node has lost the role.
    if standby_wait.has_received_all(file):
        return ""
    return ReadConfirmation(file).find_doubt()
