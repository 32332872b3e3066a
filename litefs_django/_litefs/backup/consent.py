"""Lets the backup's last owner, now a replica, pass it to the new primary (DESIGN.md, "All nodes restart")."""

from __future__ import annotations

from collections.abc import Callable

from litefs_django._litefs.backup.node_record import Memory
from litefs_django._litefs.backup.records import read_claim, read_mark, write_claim
from litefs_django._litefs.backup.store import BackupStore


def answer_claim(store: BackupStore, memory: Memory, primary_id: Callable[[], str | None]) -> bool:
    """Answer a claim of the LiteFS that this node follows. Return False if the mark is another's. Raise BackupError."""
    mark = read_mark(store)
    last = memory.last_of(mark.token) if mark else None
    if mark is None or last is None:
        return False
    claim = read_claim(store)
    if claim and claim.against == mark.token and claim.consent is None and claim.litefs_id == primary_id():
        write_claim(store, claim._replace(consent=last))
    return True
