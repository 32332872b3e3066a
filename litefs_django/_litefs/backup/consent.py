"""Both sides of a claim: the primary that refuses, and the last owner's node (DESIGN.md, "All nodes restart")."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from litefs_django._litefs.backup.cluster_memory import ClusterMemory
from litefs_django._litefs.backup.errors import BackupError
from litefs_django._litefs.backup.node_record import Memory
from litefs_django._litefs.backup.records import HEARTBEAT, Claim, Mark, read_claim, read_mark, write_claim
from litefs_django._litefs.backup.store import BackupStore


class Claimant:
    """Writes this node's claim, and reads the answer."""

    def __init__(self, store: BackupStore, cluster: ClusterMemory) -> None:
        self._store = store
        self._cluster = cluster
        self._claimed_at = -math.inf
        # By the owner's token. The next claim overwrites the answer in the storage.
        self._consents: dict[str, int] = {}

    def interrupt(self) -> None:
        """Write the next claim at once."""
        self._claimed_at = -math.inf

    def claim(self, mark: Mark, *, needs_consent: bool) -> None:
        """Write the claim, at most once in each HEARTBEAT. The owner reads it at that interval."""
        if time.monotonic() < self._claimed_at + HEARTBEAT:
            return
        litefs_id = self._cluster.own_id if needs_consent else ""
        with suppress(BackupError):  # the refusal holds without a claim, and the next one tries again
            write_claim(self._store, Claim(self._cluster.name, mark.token, time.time(), litefs_id))
            self._claimed_at = time.monotonic()

    def read_consent(self, mark: Mark) -> int | None:
        """Return the TXID with which this owner's node has answered, or None. Raise BackupError."""
        claim = read_claim(self._store)
        # An answer to another LiteFS does not show that the owner's disk is in this cluster.
        if claim is not None and claim.consent is not None and claim.litefs_id in self._cluster.own_ids:
            self._consents[claim.against] = claim.consent
        return self._consents.get(mark.token)


def answer_claim(store: BackupStore, memory: Memory, primary_id: Callable[[], str | None]) -> bool:
    """Answer a claim of the LiteFS that this node follows. Return False if the mark is another's. Raise BackupError."""
    mark = read_mark(store)
    last = memory.last_of(mark.token) if mark else None
    if mark is None or last is None:
        return False
    claim = read_claim(store)
    if claim and claim.against == mark.token and claim.consent is None and claim.litefs_id == primary_id():
        write_claim(store, replace(claim, consent=last))
    return True
