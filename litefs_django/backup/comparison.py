"""Compares the newest history of a backup with this node's transactions."""

from dataclasses import dataclass
from enum import Enum, auto

from litefs_django.backup.batches import local_checksum
from litefs_django.backup.catalog import Catalog, History
from litefs_django.backup.litestream_format import SECOND, StoredHeader
from litefs_django.backup.store import SNAPSHOTS
from litefs_django.litefs.transaction_files import LtxFiles

_MAX_LOSS = 60 * SECOND  # a failover loses less


class LocalData(Enum):
    """The state of this node's database, compared with the backup."""

    COMPLETE = auto()  # the node has all stored transactions
    UNKNOWN = auto()  # LiteFS has deleted the file that the comparison needs
    BEHIND = auto()  # the node lacks only as much as a failover can lose
    OUTDATED = auto()  # the node lacks more, like an old disk image


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The newest history of a backup, compared with this node.

    - `last_txid`: the last TXID that the history has had, even if its file is damaged or missing; 0 if it is empty
    - `last_file`: its last readable file
    - `snapshot_txid`: the TXID of its last snapshot, or 0
    - `is_restorable`: True if that snapshot is the history's own, and leads to `last_file`
    """

    history: History
    last_txid: int
    last_file: StoredHeader | None
    snapshot_txid: int
    is_restorable: bool
    local_data: LocalData


def compare(catalog: Catalog, local: LtxFiles) -> Comparison:
    """Raise BackupError or OSError. Call this through `Catalog.avoiding_damage`."""
    history = catalog.histories[-1]
    snapshots = catalog.files(history, SNAPSHOTS)
    snapshot = snapshots[-1] if snapshots else None
    snapshot_txid = catalog.header(snapshot).last if snapshot else 0
    chain = catalog.follow(history, snapshot_txid)
    file = chain.last or snapshot
    last_file = catalog.header(file) if file else None

    # The manifest and the names of damaged files can show transactions that no readable file has.
    checksums = {last_file.last: last_file.after} if last_file else {}
    if history.end is not None:
        checksums[history.end.last] = history.end.checksum
    damaged = [file.last for file in catalog.damage_after(history, 0)]
    last_txid = max([*checksums, *damaged], default=0)

    local_data = _compare_checksums(local, checksums) if local.last >= last_txid else LocalData.BEHIND
    if local_data is LocalData.BEHIND and last_file is not None and _is_outdated(catalog, history, local, last_file):
        local_data = LocalData.OUTDATED

    has_own_snapshot = snapshot is not None and snapshot.history == history.number
    has_gap = chain.last is not None and chain.last not in chain.files
    return Comparison(
        history=history,
        last_txid=last_txid,
        last_file=last_file,
        snapshot_txid=snapshot_txid,
        is_restorable=has_own_snapshot and not has_gap,
        local_data=local_data,
    )


def _compare_checksums(local: LtxFiles, checksums: dict[int, int]) -> LocalData:
    """Compare the last of these checksums, by TXID. Two histories can have the same TXIDs."""
    if not checksums:
        return LocalData.COMPLETE
    txid = max(checksums)
    checksum = local_checksum(local, txid)
    if checksum is None:
        return LocalData.UNKNOWN
    return LocalData.COMPLETE if checksum == checksums[txid] else LocalData.BEHIND


def _is_outdated(catalog: Catalog, history: History, local: LtxFiles, last_file: StoredHeader) -> bool:
    """Return True if the site has run for long after a transaction that this node lacks."""
    shared = find_shared(catalog, history, local)
    lacking = catalog.files(history, 0, shared.last if shared else local.last)
    first_lacking = catalog.header(lacking[0]) if lacking else last_file
    ran_until = max(last_file.time, history.end.until if history.end else 0)
    return ran_until > first_lacking.time + _MAX_LOSS


def find_shared(catalog: Catalog, history: History, local: LtxFiles) -> StoredHeader | None:
    """Return the last file after which the history and this node have the same database."""
    snapshots = [file for file in catalog.files(history, SNAPSHOTS) if file.last <= local.last]
    if not snapshots:
        return None
    snapshot = snapshots[-1]
    files = [file for file in catalog.files(history, 0, snapshot.last, local.last) if file.last <= local.last]
    for file in reversed([snapshot, *files]):
        checksum = local_checksum(local, file.last)
        if checksum is None:  # LiteFS deletes its oldest files first
            return None
        if catalog.header(file).after == checksum:
            return catalog.header(file)
    return None
