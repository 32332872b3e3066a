"""Decides if a new primary may write the backup, and where it continues (DESIGN.md, rules 2 and 3)."""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from litefs_django._litefs.backup.batches import local_checksum
from litefs_django._litefs.backup.catalog import Catalog, History
from litefs_django._litefs.backup.cluster_memory import ClusterMemory
from litefs_django._litefs.backup.database_backup import DatabaseBackup
from litefs_django._litefs.backup.errors import IS_MOUNTED, BackupError, Refused
from litefs_django._litefs.backup.litestream_format import SECOND, StoredHeader
from litefs_django._litefs.backup.node_record import NodeRecord, Permit
from litefs_django._litefs.backup.owner import Owner
from litefs_django._litefs.backup.records import (
    HEARTBEAT,
    SILENCE,
    Claim,
    HistoryStart,
    Mark,
    Takeover,
    read_claim,
    read_mark,
    write_claim,
    write_start,
)
from litefs_django._litefs.backup.silence import SilenceWatch
from litefs_django._litefs.backup.status_file import UNFINISHED_UPLOAD
from litefs_django._litefs.backup.store import SNAPSHOTS, BackupStore
from litefs_django._litefs.databases.transaction_files import Header, LtxFiles, read_header

logger = logging.getLogger("litefs_django.backup")

LATE_UPLOADS = 900  # seconds after which no file of the former owner arrives
_MAX_LOSS = 60 * SECOND  # a failover loses less; a node that lacks more counts as an old disk image

_FIX = (
    'If this node is a copy, set LITEFS["BACKUP"] to a new URL. To get the data in the backup back, stop all nodes, '
    "move their DATA_PATH away, and start them with `litefs_run --restore`. To make this node's data the newest "
    "state instead, run `manage.py litefs_backups --take-over` on it."
)


class Waiting(BackupError):
    """The node has to wait before it takes over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Comparison:
    """The newest history of a backup, compared with this node.

    - `head`: the last TXID that the history has had
    - `last`: its last readable file
    - `base`: the TXID of its last snapshot, or 0; `is_restorable`: True if that is its own, and leads to `last`
    - `has_all`: True if this node has the head, False if it lacks it, None if LiteFS has deleted that transaction
    - `is_outdated`: True if it lacks more than a failover loses
    """

    history: History
    head: int
    last: StoredHeader | None
    base: int
    is_restorable: bool
    has_all: bool | None
    is_outdated: bool


class Successor:
    """Takes over the backup of one database for this process. `ltx` is LiteFS's directory with its transactions."""

    def __init__(self, store: BackupStore, ltx: Path, cluster: ClusterMemory, record: NodeRecord) -> None:
        self._store = store
        self._ltx = ltx
        self._cluster = cluster
        self._record = record
        self._watch: SilenceWatch | None = None
        self._claimed_at = -math.inf
        self._consents: dict[str, int] = {}  # by the owner's token
        self.silent_owners: set[str] = set()

    def interrupt(self) -> None:
        """Call this while the node is not the primary: another node of the cluster may then write the mark."""
        self._watch = None
        self._claimed_at = -math.inf

    def take_over(self, primary_since: float) -> DatabaseBackup:
        """Become the owner. This node has been the primary since this Unix time at the earliest.

        Raise Refused, Waiting, another BackupError, or OSError.
        """
        try:
            return self._take_over(primary_since)
        except (Refused, Waiting):
            raise
        except BackupError:
            self._watch = None  # the owner may not have been able to write either
            raise

    def _take_over(self, primary_since: float) -> DatabaseBackup:
        local = LtxFiles(self._ltx)
        file = local.ending(local.last)
        if file is None:
            raise BackupError(f"{self._ltx} contains no transactions.")
        newest = read_header(file)
        if self._record.memory.refusal:
            self._check_refusal(read_mark(self._store), newest)
        catalog = Catalog(self._store)
        found = catalog.avoiding_damage(partial(_compare, catalog, local))
        mark = catalog.mark
        if found.has_all is None and mark is not None and (self._record.memory.last_of(mark.token) or 0) >= found.head:
            has_all = True  # this disk has stored them
        else:
            has_all = bool(found.has_all)
        self._check(mark, found, newest, has_all=has_all)
        self._record.prepare_takeover(mark.token if mark else "", self._cluster.token, newest.last)
        if has_all:
            return self._continue(catalog, found, local, newest)
        return self._branch(catalog, found, local, newest, int(primary_since * SECOND))

    def _check_refusal(self, mark: Mark | None, newest: Header) -> None:
        """Raise Refused again, unless this node may now take over even if it lacks stored transactions."""
        memory = self._record.memory
        if self._permit(mark, newest) is not None or (mark is not None and self._cluster.is_heir(mark)):
            return
        if not memory.needs_consent:
            self._refuse(mark, memory.refusal)
        self._get_consent(mark, memory.refusal)

    def _permit(self, mark: Mark | None, newest: Header) -> Permit | None:
        permit = self._record.permit()
        if permit is None or permit.token != (mark.token if mark else ""):
            return None
        if not permit.is_forced and newest.size == 1:
            raise Waiting(f"waiting until the database is restored from {self._store.url}")
        return permit

    def _check(self, mark: Mark | None, found: _Comparison, newest: Header, *, has_all: bool) -> None:
        """Raise BackupError unless this node may take over now."""
        url = self._store.url
        permit = self._permit(mark, newest)
        if found.last is not None and not found.last.after:
            raise BackupError(f'{url} contains the backup of another program. Set LITEFS["BACKUP"] to a new URL.')
        if permit is not None and permit.is_forced:
            return
        if mark is None and not found.head and self._record.has_written:
            raise BackupError(
                f'{url} does not contain the backup any more. {IS_MOUNTED} To begin a new one, set LITEFS["BACKUP"] to '
                "a new URL."
            )
        if mark is not None and self._cluster.is_heir(mark):
            return
        if permit is None and mark is not None and _is_other(mark.cluster, self._cluster.cluster):
            self._refuse(mark, "contains the backup of another cluster")
        if permit is None and not has_all:
            self._check_loss(mark, found)
        if mark is not None and not self._has_ended(mark, is_restored=permit is not None):
            raise Waiting(f"waiting up to {SILENCE:g} s to see if {mark.node} still writes {url}")

    def _check_loss(self, mark: Mark | None, found: _Comparison) -> None:
        """Raise Refused unless the disk that has stored the last transaction is in this cluster."""
        if found.has_all is None:
            reason = "ends with a transaction that LiteFS has deleted here, and may be from another database"
        else:
            reason = "contains transactions that this node lacks, as after a start from an old disk image"
        if found.is_outdated or not self._cluster.has_peers or self._get_consent(mark, reason) < found.head:
            self._refuse(mark, reason)

    def _get_consent(self, mark: Mark | None, reason: str) -> int:
        """Return the last TXID that the owner can have stored, according to its disk. Raise Refused if unknown."""
        if mark is None:
            self._refuse(mark, reason)
        last = self._record.memory.last_of(mark.token)
        if last is not None:
            return last
        claim = read_claim(self._store)
        if claim is not None and claim.consent is not None and claim.litefs_id in self._cluster.own_ids:
            self._consents[claim.against] = claim.consent
        if mark.token not in self._consents:
            self._watch_owner(mark)  # so that both waits run at the same time
            self._refuse(mark, reason, needs_consent=mark.node != self._cluster.name)
        return self._consents[mark.token]

    def _has_ended(self, mark: Mark, *, is_restored: bool) -> bool:
        """Return True if the owner has ended, False if that is not known yet. Raise Refused if it runs."""
        if mark.written_at is None or mark.place == self._cluster.place or mark.token in self._cluster.ended:
            return True
        if self._watch_owner(mark).has_ended:
            self.silent_owners.add(mark.token)
            return True
        # A restore has just used the storage, and no moment of the new cluster can be restored before its snapshot.
        return is_restored and time.time() > mark.written_at + SILENCE

    def _watch_owner(self, mark: Mark) -> SilenceWatch:
        if self._watch is None:
            self._watch = SilenceWatch(mark, self._record)
        self._watch.update(mark)
        if self._watch.is_running:
            self._refuse(mark, f"is written by another primary, {mark.node}")
        return self._watch

    def _refuse(self, mark: Mark | None, reason: str, *, needs_consent: bool = False) -> NoReturn:
        self._record.remember(refusal=reason, needs_consent=needs_consent)
        permit = self._record.permit()
        if not permit or not permit.is_forced:  # an admin may just have granted that one
            self._record.revoke()
        is_rival = mark is not None and not _is_other(mark.cluster, self._cluster.cluster)
        if mark is not None and is_rival and time.monotonic() >= self._claimed_at + HEARTBEAT:
            litefs_id = self._cluster.own_id if needs_consent else ""
            with suppress(BackupError):
                write_claim(self._store, Claim(self._cluster.name, mark.token, time.time(), litefs_id))
                self._claimed_at = time.monotonic()
        message = f"{self._store.url} {reason}, so this node stores nothing."
        if mark is not None and needs_consent:
            message += f" After a restart of all nodes, the backup continues by itself once {mark.node} is back."
        raise Refused(f"{message} {_FIX}")

    def _continue(self, catalog: Catalog, found: _Comparison, local: LtxFiles, newest: Header) -> DatabaseBackup:
        """Continue the newest history; after a gap, with a snapshot."""
        history = found.history
        last = found.last
        now = int(time.time())
        recent = [each for each in history.takeovers if abs(now - each.at) < 2 * LATE_UPLOADS]
        mark = self._new_mark(catalog, found)
        mark = replace(
            mark,
            history=history.number,
            start=_start_of(catalog, history),
            end=history.end,
            takeovers=(*recent, Takeover(mark.term, found.head, now))[-20:],
        )
        floor = max(history.since, last.time if last else 0)
        is_next_here = last is not None and (last.last == newest.last or local.beginning(last.last + 1) is not None)
        if last is not None and is_next_here and local_checksum(local, last.last) == last.after:
            return self._begin(mark, last, floor, found.base if found.is_restorable else 0, found.base)
        return self._begin(mark, newest, floor)

    def _branch(
        self, catalog: Catalog, found: _Comparison, local: LtxFiles, newest: Header, since: int
    ) -> DatabaseBackup:
        """Begin a new history. The stored transactions that this node lacks stay in the former one."""
        former = found.history
        shared = catalog.avoiding_damage(partial(_find_shared, catalog, former, local))
        until = max(former.end.until if former.end else 0, found.last.until if found.last else 0)
        since = max(since, until + 1, former.since)
        start = HistoryStart(since, shared.last if shared else 0, former.end, former.takeovers)
        mark = replace(self._new_mark(catalog, found), history=former.number + 1, start=start)
        backup = self._begin(mark, shared or newest, since)
        logger.warning(
            "%s: beginning history %d; the moments until now stay restorable in history %d",
            self._store.url,
            mark.history,
            former.number,
        )
        return backup

    def _new_mark(self, catalog: Catalog, found: _Comparison) -> Mark:
        cluster = self._cluster
        former = catalog.mark or Mark(node="", cluster=None, token="")
        if former.uploading_at is not None:
            logger.warning("%s: %s.", self._store.url, UNFINISHED_UPLOAD)
        terms = [former.term, found.last.term if found.last else 0, *(each.term for each in found.history.takeovers)]
        return Mark(
            node=cluster.name,
            cluster=cluster.cluster,
            token=cluster.token,
            proved_at=former.proved_at,
            proved=former.proved,
            term=max(terms) + 1,
            nodes=cluster.nodes,
            place=cluster.place,
            site=cluster.site,
            unfinished_at=former.uploading_at or former.unfinished_at,
        )

    def _begin(self, mark: Mark, last: Header, floor: int, base: int = 0, skipped: int = 0) -> DatabaseBackup:
        owner = Owner(self._store, mark)
        owner.begin()
        if mark.start is not None:
            write_start(self._store, mark.history, mark.start)
        self._record.record_takeover(mark.token, self._record.memory.next_last)
        self._watch = None
        return DatabaseBackup(
            owner, self._ltx, self._record, last=last, floor=floor, base=base, skipped=skipped or last.last
        )


def _is_other(cluster: str | None, own: str | None) -> bool:
    return None not in (cluster, own) and cluster != own


def _start_of(catalog: Catalog, history: History) -> HistoryStart | None:
    if not history.number:
        return None
    former = next((each for each in catalog.histories if each.number == history.number - 1), History(number=0))
    return HistoryStart(history.since, history.shared, former.end, former.takeovers)


def _compare(catalog: Catalog, local: LtxFiles) -> _Comparison:
    history = catalog.histories[-1]
    snapshots = catalog.files(history, SNAPSHOTS)
    base = catalog.header(snapshots[-1]).last if snapshots else 0
    chain = catalog.follow(history, base)
    file = chain.last or (snapshots[-1] if snapshots else None)
    last = catalog.header(file) if file else None
    is_restorable = bool(snapshots) and snapshots[-1].history == history.number and chain.last in (None, *chain.files)
    known = {last.last: last.after} if last else {}
    if history.end is not None:
        known[history.end.last] = history.end.checksum
    head = max([0, *known, *(file.last for file in catalog.damage_after(history, 0))])
    has_all: bool | None = local.last >= head
    if has_all and known:
        checksum = local_checksum(local, max(known))
        has_all = None if checksum is None else checksum == known[max(known)]
    return _Comparison(
        history=history,
        head=head,
        last=last,
        base=base,
        is_restorable=is_restorable,
        has_all=has_all,
        is_outdated=has_all is False and last is not None and _is_outdated(catalog, local, last),
    )


def _is_outdated(catalog: Catalog, local: LtxFiles, last: StoredHeader) -> bool:
    """Return True if the site has run for long after a transaction that this node lacks."""
    history = catalog.histories[-1]
    shared = _find_shared(catalog, history, local)
    lacking = catalog.files(history, 0, shared.last if shared else local.last)
    first = catalog.header(lacking[0]) if lacking else last
    until = history.end.until if history.end else 0
    return max(last.time, until) > first.time + _MAX_LOSS


def _find_shared(catalog: Catalog, history: History, local: LtxFiles) -> StoredHeader | None:
    """Return the last file after which the history and this node have the same database."""
    snapshots = [file for file in catalog.files(history, SNAPSHOTS) if file.last <= local.last][-1:]
    files = catalog.files(history, 0, snapshots[0].last, local.last) if snapshots else []
    for file in reversed([*snapshots, *(file for file in files if file.last <= local.last)]):
        checksum = local_checksum(local, file.last)
        if checksum is None:
            break
        if catalog.header(file).after == checksum:
            return catalog.header(file)
    return None
