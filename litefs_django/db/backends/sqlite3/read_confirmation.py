"""The confirmation that the cluster has saved what a command has found in a database.

A node shows transactions that the cluster may never get: those that wait for the standby, and those that it wrote
while it was cut off. The commands of this app may read them, so one that finds its work done needs the same
confirmation as a commit. For the site's own code, the backend asks for it (saved_reads.py).
"""

import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from django.db import connections

from litefs_django.cluster.peers.peers import Peers, peers_from_settings
from litefs_django.exceptions import CommitOutcomeUnknown
from litefs_django.litefs.positions import Position, has_reached
from litefs_django.system.errors import LiteFSApiError, MountError
from litefs_django.system.waiting import wait_for

if sys.platform != "win32":  # there, no database is on LiteFS
    from litefs_django.db.backends.sqlite3.database_file import DatabaseFile
    from litefs_django.db.backends.sqlite3.error_handling import LiteFSUnavailable
    from litefs_django.db.backends.sqlite3.writing import standby_wait

_TIMEOUT = 5.0  # seconds for other nodes; the primary replaces a standby that lags by 3
_PAUSE = 0.05


class _Doubt(Exception):
    """The confirmation is missing. The argument is the reason."""


class ReadConfirmation:
    """Checks that the reads of one database are saved. Create it before them, and call `find_doubt` after them."""

    def __init__(self, file: DatabaseFile) -> None:
        self._file = file
        # A change of either shows that the reads may have come from another copy of the database.
        self._generation = file.node_file.generation()
        self._history = file.node_file.history()
        # Only on the primary: the reads, and True if they have to wait for a standby.
        self._primary_reads: standby_wait.UnconfirmedReads | None = None
        self._has_standby = False
        # Only on a replica: the primary that it replicates from, if there is one.
        self._followed: str | None = None
        # The reason why the role is unknown, if it is. `find_doubt` reports it.
        self._error = ""
        try:
            reads = standby_wait.UnconfirmedReads(file, file.received_file(self._generation))
            if file.is_primary():
                self._primary_reads = reads
                self._has_standby = reads.must_wait
            else:
                self._followed = self._find_followed()
        except (MountError, LiteFSUnavailable) as error:
            self._error = str(error).rstrip(".")

    def find_doubt(self) -> str:
        """Return why the cluster may lose what was read; "" if it is saved. Waits for the standby."""
        file = self._file
        # The node is alone, or on a site's own LiteFS, where there is no other node to ask.
        if not file.settings.cluster.is_listed:
            return ""
        if self._error:
            return self._error
        try:
            position = file.mount.position(file.path.name)
            if position is None or not position.txid:
                # A database without any transaction has nothing to lose.
                return "LiteFS has stopped" if file.mount.device() is None else ""
            if self._primary_reads is not None:
                self._confirm_primary(self._primary_reads)
            else:
                self._confirm_replica(position)
        except (_Doubt, standby_wait.NotOnStandby, LiteFSApiError, MountError) as error:
            return str(error).rstrip(".")
        return ""

    def _find_followed(self) -> str | None:
        """Return the primary's name. A former primary has no lag until it replicates (LiteFS, store.go, setLease)."""
        mount = self._file.mount
        return None if mount.lag() is None else mount.primary_name()

    def _confirm_primary(self, reads: standby_wait.UnconfirmedReads) -> None:
        """Wait until the standby has the reads. Without a standby, the role is the only confirmation. Raise _Doubt."""
        standby_wait.wait(self._file, reads.are_received)
        if not self._has_standby and not self._file.is_primary():
            raise _Doubt("this node has lost the primary role")

    def _confirm_replica(self, position: Position) -> None:
        """Wait until the primary and its standbys have this position, in the same history. Raise _Doubt."""
        file = self._file
        peers = peers_from_settings(file.settings)
        if self._followed is None or self._followed not in peers.urls:
            raise _Doubt("this node replicates from no primary")
        deadline = time.monotonic() + _TIMEOUT
        for name in self._required_nodes(peers, self._followed) & peers.urls.keys():
            has_applied = partial(self._has_applied, peers, name, position)
            if not wait_for(has_applied, deadline - time.monotonic(), _PAUSE):
                raise _Doubt(f"{name} has not applied this node's last transaction")
        is_same_copy = file.node_file.generation() == self._generation and file.node_file.history() == self._history
        if not is_same_copy or self._find_followed() != self._followed:
            raise _Doubt("this node's replication was interrupted")

    def _has_applied(self, peers: Peers, name: str, position: Position) -> bool:
        return has_reached(peers.client(name).positions(), {self._file.path.name: position})

    def _required_nodes(self, peers: Peers, primary: str) -> set[str]:
        """Return the nodes that have each acknowledged commit. Raise _Doubt if this node may have another history."""
        # This import is slow, and a server's start does not need it.
        from litefs_django.health.supervisor_status import ask_status

        settings = self._file.settings
        if not peers.client(primary).info().is_primary:
            raise _Doubt(f"{primary} is no longer the primary")
        status = ask_status(peers, primary, _TIMEOUT).lease
        if status is None or status.state.lease is None or status.holder != primary:
            raise _Doubt(f"{primary} has not confirmed that it holds the lease")
        if self._history != status.state.lease.grant:
            raise _Doubt(f"this node has not yet compared its transactions with those of {primary}")
        if settings.synchronous_mode and status.in_sync is not None:
            return {primary, *status.in_sync.nodes}
        return {primary}


@contextmanager
def confirmed_reads(aliases: Iterable[str]) -> Iterator[None]:
    """After the block, raise CommitOutcomeUnknown unless all that it has read from these databases is saved."""
    found = {}
    for alias in aliases:
        database: Any = connections[alias]
        if getattr(database, "is_on_litefs", False):
            found[alias] = ReadConfirmation(database.database_file)
    yield
    for alias, confirmation in found.items():
        if doubt := confirmation.find_doubt():
            raise CommitOutcomeUnknown(describe_doubt(alias, doubt), alias)


def describe_doubt(alias: str, doubt: str) -> str:
    return f"The last change to database {alias!r} on this node may be lost: {doubt}."
