"""Waits until the cluster has decided if it keeps a transaction that the standby has not confirmed."""

import time

from litefs_django.cluster.standby.outcomes import read_outcomes
from litefs_django.db.backends.sqlite3.database_file import DatabaseFile

# Seconds between two checks. A decision takes an election.
PAUSE = 0.02


class Undecided(Exception):
    """The cluster has not decided in time, or this node cannot tell how."""


class OutcomeWait:
    """The wait for the outcome of a transaction in the grant with this id. Its time limit runs from now."""

    def __init__(self, database_file: DatabaseFile, grant_id: int, txid: int) -> None:
        self._file = database_file
        self._grant_id = grant_id
        self._txid = txid
        self._deadline = time.monotonic() + database_file.settings.forwarding_timeout

    def is_saved(self) -> bool | None:
        """Return True if the transaction is saved, False if it is lost, and None until then. Raise Undecided."""
        outcome = read_outcomes(self._file.settings.run_path).get(self._grant_id)
        if outcome is None or not outcome.is_settled:
            if time.monotonic() > self._deadline:
                raise Undecided(f"the other nodes have not decided in {self._file.settings.forwarding_timeout:g} s")
            return None
        is_saved = outcome.is_saved(self._file.path.name, self._txid)
        if is_saved is None:
            raise Undecided("this node cannot compare its data with that of the later primaries")
        return is_saved

    def wait(self) -> bool:
        """Return `is_saved()` once it is known. Raise Undecided."""
        while (is_saved := self.is_saved()) is None:
            time.sleep(PAUSE)
        return is_saved
