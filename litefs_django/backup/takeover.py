"""Hands the backup over from the former owner to a new primary, and chooses its history (DESIGN.md, "Histories")."""

import logging
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from litefs_django.backup.batches import local_checksum
from litefs_django.backup.catalog import Catalog, History, is_late
from litefs_django.backup.cluster_memory import ClusterMemory
from litefs_django.backup.comparison import Comparison, LocalData, compare, find_shared
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.errors import BackupError, DamagedBackup, Refused, Waiting
from litefs_django.backup.litestream_format import SECOND, StoredHeader
from litefs_django.backup.node_record import NodeRecord
from litefs_django.backup.owner import Owner
from litefs_django.backup.records import BackupManifest, HistoryStart, Takeover, write_start
from litefs_django.backup.safeguards import Safeguards
from litefs_django.backup.status_file import UNFINISHED_UPLOAD
from litefs_django.backup.store import SNAPSHOTS, BackupStore, StoredFile, in_parallel
from litefs_django.litefs.transaction_files import Header, LtxFiles, read_header

logger = logging.getLogger("litefs_django.backup")

_LATE_UPLOADS = 900  # seconds after which no file of the former owner arrives
_MAX_TAKEOVERS = 20  # in the manifest, which must stay small


class Successor:
    """Takes over the backup of one database for this process. `ltx` is LiteFS's directory with its transactions."""

    def __init__(self, store: BackupStore, ltx: Path, cluster: ClusterMemory, record: NodeRecord) -> None:
        self.safeguards = Safeguards(store, cluster, record)
        self._store = store
        self._ltx = ltx
        self._cluster = cluster
        self._record = record

    def take_over(self, primary_since: float) -> DatabaseBackup:
        """Become the owner. This node has been the primary since this Unix time at the earliest.

        Raise Refused, Waiting, another BackupError, or OSError.
        """
        try:
            return self._take_over(primary_since)
        except Refused, Waiting:
            raise
        except BackupError:
            # The owner may not have reached the storage either, so its silence proves nothing.
            self.safeguards.end_watch()
            raise

    def _take_over(self, primary_since: float) -> DatabaseBackup:
        local = LtxFiles(self._ltx)
        file = local.ending(local.last)
        if file is None:
            raise BackupError(f"{self._ltx} contains no transactions.")
        newest = read_header(file)

        self.safeguards.check_earlier_refusal(newest)
        catalog = Catalog(self._store)
        found = self._compare(catalog, local)
        self.safeguards.check(catalog.manifest, found, newest)

        former_token = catalog.manifest.token if catalog.manifest else ""
        self._record.prepare_takeover(former_token, self._cluster.token, newest.last)
        if found.local_data is LocalData.COMPLETE:
            return self._continue_history(catalog, found, local, newest)
        return self._begin_history(catalog, found, local, newest, int(primary_since * SECOND))

    def _compare(self, catalog: Catalog, local: LtxFiles) -> Comparison:
        found = catalog.avoiding_damage(partial(compare, catalog, local))
        if found.local_data is LocalData.UNKNOWN and catalog.manifest is not None:
            # If the owner has stored the transactions from this disk, LiteFS's files are not needed as a proof.
            stored_from_here = self._record.memory.last_of(catalog.manifest.token) or 0
            if stored_from_here >= found.last_txid:
                return replace(found, local_data=LocalData.COMPLETE)
        return found

    def _continue_history(self, catalog: Catalog, found: Comparison, local: LtxFiles, newest: Header) -> DatabaseBackup:
        """Continue the newest history; after a gap, with a snapshot."""
        history = found.history
        now = int(time.time())
        # The takeovers identify the late uploads of former owners (DESIGN.md, rule 4).
        recent = [takeover for takeover in history.takeovers if abs(now - takeover.at) < 2 * _LATE_UPLOADS]
        manifest = self._new_manifest(catalog, found)
        takeovers = (*recent, Takeover(manifest.term, found.last_txid, now))
        manifest = replace(
            manifest,
            history=history.number,
            start=_start_of(catalog, history),
            end=history.end,
            takeovers=takeovers[-_MAX_TAKEOVERS:],
        )
        last_file = found.last_file
        floor = max(history.since, last_file.time if last_file else 0)
        if last_file is None or not _can_continue(local, last_file, newest):
            return self._become_owner(manifest, newest, floor)
        base = found.snapshot_txid if found.is_restorable else 0
        return self._become_owner(manifest, last_file, floor, base=base, skipped=found.snapshot_txid)

    def _begin_history(
        self, catalog: Catalog, found: Comparison, local: LtxFiles, newest: Header, primary_since: int
    ) -> DatabaseBackup:
        """Begin a new history. The stored transactions that this node lacks stay in the former one."""
        former = found.history
        shared = catalog.avoiding_damage(partial(find_shared, catalog, former, local))
        # Each moment that the former history proves has to stay in it, even if the clocks differ (DESIGN.md, rule 2).
        proved_until = max(former.end.until if former.end else 0, found.last_file.until if found.last_file else 0)
        since = max(primary_since, proved_until + 1, former.since)
        start = HistoryStart(since, shared.last if shared else 0, former.end, former.takeovers)
        manifest = replace(self._new_manifest(catalog, found), history=former.number + 1, start=start)
        backup = self._become_owner(manifest, shared or newest, floor=since)
        logger.warning(
            "%s: beginning history %d; the moments until now stay restorable in history %d",
            self._store.url,
            manifest.history,
            former.number,
        )
        return backup

    def _new_manifest(self, catalog: Catalog, found: Comparison) -> BackupManifest:
        cluster = self._cluster
        former = catalog.manifest or BackupManifest(node="", cluster=None, token="")
        if former.uploading_at is not None:
            logger.warning("%s: %s.", self._store.url, UNFINISHED_UPLOAD)
        # The epoch has to grow even if the former manifest is lost.
        epochs = [former.term, *(takeover.epoch for takeover in found.history.takeovers)]
        epochs.append(found.last_file.epoch if found.last_file else 0)
        return BackupManifest(
            node=cluster.name,
            cluster=cluster.cluster,
            token=cluster.token,
            proved_at=former.proved_at,
            proved=former.proved,
            term=max(epochs) + 1,
            cluster_token=cluster.cluster_token,
            place=cluster.place,
            site=cluster.site,
            unfinished_at=former.uploading_at or former.unfinished_at,
        )

    def _become_owner(
        self, manifest: BackupManifest, last: Header, floor: int, *, base: int = 0, skipped: int = 0
    ) -> DatabaseBackup:
        """Write the manifest. DatabaseBackup explains the other arguments. Without a `base`, a snapshot follows."""
        owner = Owner(self._store, manifest)
        owner.begin()
        if manifest.start is not None:
            write_start(self._store, manifest.history, manifest.start)
        self._record.record_takeover(manifest.token, self._record.memory.next_last)
        self.safeguards.end_watch()
        return DatabaseBackup(
            owner, self._ltx, self._record, last=last, floor=floor, base=base, skipped=skipped or last.last
        )


def _can_continue(local: LtxFiles, stored: Header, newest: Header) -> bool:
    """Return True if LiteFS still has this node's transactions after a stored file, and they continue that file."""
    has_gap = stored.last != newest.last and local.beginning(stored.last + 1) is None
    return not has_gap and local_checksum(local, stored.last) == stored.after


def _start_of(catalog: Catalog, history: History) -> HistoryStart | None:
    if not history.number:
        return None
    former = next((other for other in catalog.histories if other.number == history.number - 1), History(number=0))
    return HistoryStart(history.since, history.shared, former.end, former.takeovers)


class LateFiles:
    """Removes the files that a former owner was still sending at the takeover (DESIGN.md, rule 4).

    It searches for the first _LATE_UPLOADS seconds, and once after that. A file whose transactions the cluster lacks is
    kept in `lost`.
    """

    def __init__(self, backup: DatabaseBackup) -> None:
        self._backup = backup
        self._owner = backup.owner
        self._store = backup.owner.store
        self._deadline = time.monotonic() + _LATE_UPLOADS
        self._is_over = False
        self._checked: set[StoredFile] = set()  # so that each header is read once

    def move_all(self) -> None:
        manifest = self._owner.manifest
        # The first owner of an empty backup has had no predecessor.
        takeovers = [takeover for takeover in manifest.takeovers if takeover.epoch > 1 or takeover.after]
        if self._is_over or not takeovers:
            return
        is_last_time = time.monotonic() > self._deadline
        after = min(takeover.after for takeover in takeovers)
        for level in (0, SNAPSHOTS):
            files = self._store.files(level, manifest.history, start=after + 1)
            files = [file for file in files if file.last > after and file not in self._checked]
            for file, header in zip(files, in_parallel(self._store.find_header, files), strict=True):
                if header is not None and is_late(header, manifest.takeovers):
                    with suppress(DamagedBackup):  # it is gone or unreadable, so there is nothing to keep
                        self._move(file, header)
                self._checked.add(file)
        if is_last_time:
            self._is_over = True
            self._checked.clear()

    def _move(self, file: StoredFile, header: StoredHeader) -> None:
        manifest = self._owner.manifest
        self._owner.check()
        if local_checksum(LtxFiles(self._backup.ltx), file.last) != header.after:
            logger.warning("%s: moving %s to lost: the cluster does not have its transactions", self._store.url, file)
            replaced_at = min(takeover.at for takeover in manifest.takeovers if takeover.epoch > header.epoch)
            self._store.copy_to_lost(file, replaced_at)
        self._store.remove(file)
        if file.level != 0:
            return
        # The late file may have replaced a file of this owner.
        others = self._store.files(0, manifest.history, file.first, file.last)
        is_covered = any(other.first == file.first and other.path != file.path for other in others)
        if not is_covered and file.last <= self._backup.last_txid:
            self._backup.store_again(file.first, file.last, floor=0)
