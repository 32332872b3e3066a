"""The confirmation that a commit is saved: first in LiteFS, then on the standby.

A *TXID* is LiteFS's number for a transaction. A *grant* is the number of one node's time as the primary. In another
grant, the same TXID can belong to another transaction.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from litefs_django import metrics
from litefs_django.cluster.standby.received_file import ReceivedFile
from litefs_django.db import current_request
from litefs_django.db.backends.sqlite3.database_file import Role
from litefs_django.db.backends.sqlite3.error_handling import CommitLost, LiteFSUnavailable
from litefs_django.db.backends.sqlite3.role_tracking import RoleTracker
from litefs_django.db.backends.sqlite3.writing import outcome_wait, standby_wait, txids
from litefs_django.db.backends.sqlite3.writing.failures import as_lost, as_unknown_outcome
from litefs_django.db.backends.sqlite3.writing.wal_index import WalIndex
from litefs_django.db.log import logger
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.litefs.transaction_files import follow_files, has_file, is_end_of_wal
from litefs_django.system.errors import MountError
from litefs_django.system.interrupts import run_with_cleanup

# Seconds to wait for a missing TXID, and between checks. The counted commit may be dbshell's, and still running.
_TXID_TIMEOUT = 1.0
_TXID_PAUSE = 0.01

# The request, if any, of each caller whose write is in a commit.
Requests = Sequence[current_request.RequestState | None]


class Commit(NamedTuple):
    """A commit that SQLite has acknowledged. `grant` and `txid` are 0 without SYNCHRONOUS_MODE.

    With a `doubt`, LiteFS has not confirmed it. `txid` is then the one after the last known transaction, and another
    program may have used it unless it `is_own_txid`.
    """

    role: RoleTracker
    grant: int
    txid: int
    began: float
    grant_id: int = 0
    is_in_request: bool = False  # False for a write of a new connection's setup, which no request counts
    doubt: str = ""
    is_own_txid: bool = True

    def wait_for_standby(self) -> None:
        """Return once each node that could be the next primary has received it (cluster/standby/).

        Raise CommitLost once the cluster has given it up, and CommitOutcomeUnknown if neither happens in time.
        """
        file = self.role.database_file
        if self.txid:
            if why := self.doubt or self._wait_for_confirmation():
                self._wait_for_outcome(why)
            if request := current_request.get():
                # The standby now also has all that the request has read before this commit.
                request.reads.pop(file.alias, None)
                request.commits[file.alias] = self
        metrics.observe_duration(metrics.commit_duration, self.began, file.alias)

    def _wait_for_confirmation(self) -> str:
        """Return "" once the standby has confirmed this commit, or else the failure that keeps it from doing so."""
        try:
            standby_wait.wait_for_commit(self.role.database_file, self.role.received_file, self.grant, self.txid)
        except standby_wait.NotOnStandby as error:
            return str(error)
        except LiteFSUnavailable:
            return "the state of the standby is unreadable"
        return ""

    def _wait_for_outcome(self, why: str) -> None:
        file = self.role.database_file
        logger.warning("A commit to %s waits for its outcome: %s.", file.path.name, why)
        outcome = outcome_wait.OutcomeWait(file, self.grant_id, self.txid)
        try:
            while (is_saved := outcome.is_saved()) is None:
                if self._is_confirmed_late():
                    return
                time.sleep(outcome_wait.PAUSE)
        except outcome_wait.Undecided as error:
            raise as_unknown_outcome(file.alias, f"{why}, and {error}") from None
        if not is_saved:
            if self.is_in_request:
                current_request.record_lost_commit()
            raise as_lost(file.alias, why)
        if not self.is_own_txid:
            raise as_unknown_outcome(file.alias, why)

    def _is_confirmed_late(self) -> bool:
        """Return True if the grant has continued after all, and a standby has the commit."""
        if self.doubt:
            return False
        try:
            received = self.role.received_file
        except LiteFSUnavailable:
            return False
        # In a later grant, the TXID can belong to another transaction.
        is_received = received.has_received(self.role.database_file.path.name, self.txid)
        return is_received and (received.grant(), received.grant_id()) == (self.grant, self.grant_id)

    def find_newest_txid(self) -> int | None:
        """Return this TXID, or that of the commits since; None if LiteFS has to be asked. This proves no commit."""
        file = self.role.database_file
        # This user may have no access to LiteFS's files.
        if not has_file(file.settings.data_path, file.path.name, self.txid):
            return None
        return follow_files(file.settings.data_path, file.path.name, self.txid)


class _Counts(NamedTuple):
    """The commits so far, as SQLite and LiteFS count them."""

    commits: int
    txid: int


class Confirmation:
    """Confirms the commits of a connection. `pending` is the last one until the standby has it.

    With the commit lock, call `prepare`, let SQLite commit, call `confirm` or `cancel`, and then `record_in_requests`.
    Call `wait_for_standby` after releasing the lock.
    """

    def __init__(self, role: RoleTracker, wal_index: WalIndex) -> None:
        self.pending: Commit | None = None
        self._role = role
        self._wal_index = wal_index
        self._alias = role.database_file.alias
        # The grant in which the current commit began, and the file that names it.
        self._received = ReceivedFile(None)
        self._grant = 0
        self._grant_id = 0
        # True if the connection had SQLite's write lock before the current commit. A single statement has not.
        self._had_lock = False
        # The counts before the current commit. None without WAL mode.
        self._before: _Counts | None = None
        # The requests whose writes SQLite may have committed, until they have recorded that.
        self._requests: Requests = ()
        # True during `run_waiting_once`, except while the site's iterator runs.
        self._waits_later = False
        # The commit of the last row of executemany(), until a wait has covered it.
        self._last_row: Commit | None = None

    def prepare(self, requests: Requests) -> None:
        """Note the state that `confirm` compares with. Raise an error if the commit could not be confirmed."""
        self._had_lock = self._role.connection.in_transaction
        self._received = self._role.received_file
        self._grant = self._received.grant()
        self._grant_id = self._received.grant_id()
        # The wait for this commit covers the last row's only if both are in the same grant.
        if self._last_row and self._last_row.txid and self._last_row.grant != self._grant:
            raise as_unknown_outcome(self._alias, standby_wait.ROLE_LOST)
        if self._last_row and self._last_row.doubt:
            raise as_unknown_outcome(self._alias, self._last_row.doubt)
        if self._role.writes_file.has_ignored_commit(self._role.generation):
            # The supervisor reads only the count of failures.
            self._role.writes_file.record_failure(self._role.generation)
            raise self._role.as_unavailable("has not recorded an earlier commit, and has to restart")
        try:
            self._before = self._count()
        except (MountError, OSError) as error:
            self._role.require_primary()
            raise self._role.as_unavailable(f"did not report its last transaction ({error})") from error
        self._requests = requests

    def _count(self) -> _Counts | None:
        state = self._wal_index.read_state()
        commits = self._wal_index.count_commits() if state is None else state.commits
        if commits is None:
            return None
        return _Counts(commits, txids.find_last(self._role.database_file, state))

    def cancel(self) -> None:
        """Call this if SQLite has not committed after `prepare`."""
        self._requests = ()

    def confirm(self, began: float, *, has_changed_rows: bool) -> None:
        """Check that LiteFS has the commit, and is still the primary. Set `pending`, or raise CommitOutcomeUnknown.

        LiteFS commits when SQLite unlocks the database, and SQLite ignores an error there. Of 2,997 commits that SQLite
        acknowledged while LiteFS was killed 4 were lost; of those that this check confirmed, none.
        """
        role = self._role
        # While the role is being confirmed, another node may already be the primary.
        role.node_file.wait_until_confirmed()
        # Read the generation first: `refresh` overwrites it if LiteFS has stopped.
        generation = role.generation
        current = role.refresh()
        if current is Role.GONE:
            role.writes_file.record_failure(generation)
        if current is not Role.PRIMARY:
            what = "this node lost the primary role" if current is Role.REPLICA else "LiteFS stopped"
            self._set_doubt(f"SQLite acknowledged it, but {what} at that moment", began)
            return
        try:
            txid = self._find_txid() if self._grant or self._before else 0
        except (MountError, OSError) as error:
            self._set_doubt(f"SQLite acknowledged it, but then: {str(error).rstrip('.')}", began)
            return
        if self._grant and not self._is_in_same_grant():
            self._set_doubt("this node lost the primary role during it, and got it back", began)
            return
        if txid is None:
            raise as_unknown_outcome(self._alias, "SQLite acknowledged it, but LiteFS has not recorded it")
        role.writes_file.record_transaction(has_changed_rows=has_changed_rows)
        self.pending = self._as_commit(txid if self._grant else 0, began)
        metrics.observe(metrics.group_size, len(self._requests), self._alias)

    def _as_commit(self, txid: int, began: float) -> Commit:
        return Commit(self._role, self._grant, txid, began, self._grant_id, any(self._requests))

    def _set_doubt(self, why: str, began: float) -> None:
        """Leave the outcome to the next primary. Raise CommitOutcomeUnknown if it could not tell."""
        txid = self._next_txid()
        if txid is None:
            raise as_unknown_outcome(self._alias, why)
        file = self._role.database_file
        # Without the lock, a program such as dbshell can have committed since `prepare`.
        is_own_txid = self._had_lock or is_end_of_wal(file.settings.data_path, file.path.name, txid)
        self.pending = self._as_commit(txid, began)._replace(doubt=why, is_own_txid=is_own_txid)

    def explain_failure(self, why: str) -> CommitLost | CommitOutcomeUnknown:
        """Return the error for a commit that has failed in SQLite, but may be in LiteFS. Call this without locks."""
        txid = self._next_txid()
        with suppress(outcome_wait.Undecided):
            if txid is not None and not outcome_wait.OutcomeWait(self._role.database_file, self._grant_id, txid).wait():
                return as_lost(self._alias, why)
        return as_unknown_outcome(self._alias, why)

    def _next_txid(self) -> int | None:
        """Return the lowest TXID that the current commit can have in its grant; None if either is unknown."""
        if not self._grant or self._before is None:
            return None
        # LiteFS needs SQLite's write lock between two grants (v0.5.14, store.go: monitorLease).
        return self._before.txid + 1 if self._had_lock or self._is_in_same_grant() else None

    def _is_in_same_grant(self) -> bool:
        """Return False if this node has begun another grant since `prepare`, as after a pause of this process."""
        return (self._received.grant(), self._received.grant_id()) == (self._grant, self._grant_id)

    def _find_txid(self) -> int | None:
        """Return the last TXID; None if only SQLite has the commit (../DESIGN.md, "LiteFS ignores a commit")."""
        role = self._role
        before = self._before
        txid = txids.find_last(role.database_file, self._wal_index.read_state())
        if before is None or txid != before.txid:
            return txid
        commits = self._wal_index.count_commits()
        if commits is None or commits <= before.commits:
            # The transaction has changed no page, so it needs no TXID.
            return txid
        # Flag the database first: other requests can read the rows during the wait, and a signal can end the wait.
        role.writes_file.record_ignored_commit(role.generation)
        deadline = time.monotonic() + _TXID_TIMEOUT
        txid = role.database_file.last_txid()
        while txid == before.txid:
            if time.monotonic() > deadline:
                return None
            time.sleep(_TXID_PAUSE)
            txid = role.database_file.last_txid()
        role.writes_file.forget_ignored_commit()
        return txid

    def record_in_requests(self) -> None:
        """Mark the requests as having written, so that they do not run again. An interrupted commit counts, too.

        Call this with the commit lock, so that a change of the primary finds the requests unfinished.
        """
        for request in self._requests:
            if request is not None and request.is_open:
                request.record_commit(self._alias)
        self._requests = ()

    def wait_for_standby(self) -> None:
        if self.pending is not None and not self._waits_later:
            try:
                self.pending.wait_for_standby()
                self._last_row = None
            finally:
                self.pending = None

    def run_waiting_once[T](self, work: Callable[[], T]) -> T:
        """Return `work()`, whose commits wait together, at its end."""

        def run() -> T:
            self._waits_later = True
            return work()

        def end() -> None:
            self._waits_later = False
            # The iterator may have caught the error of a wait that also covered the rows.
            self.pending = self.pending or self._last_row
            self._last_row = None
            try:
                self.wait_for_standby()
            except CommitLost as error:
                raise as_unknown_outcome(self._alias, "its last row is lost, but earlier ones may be saved") from error

        return run_with_cleanup(end, run)

    def iterate_rows[T](self, rows: Iterable[T]) -> Iterator[T]:
        """Yield the site's rows within `run_waiting_once`. The iterator's own commits wait at once, as usual."""
        self._waits_later = False
        for row in rows:
            self._waits_later = True
            yield row
            self._last_row = self.pending
            self._waits_later = False
