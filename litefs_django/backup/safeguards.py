"""Decides if this node may take over a backup (DESIGN.md, rule 3).

The rules keep out two kinds of nodes. An old disk image would make old data the backup's newest state. A copy of a
running site would write beside the real owner. After a restart of all nodes, the owner's node has a part in the
decision, too: `answer_takeover_request` (DESIGN.md, "All nodes restart").
"""

import math
import time
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

from litefs_django.backup.cluster_memory import ClusterMemory
from litefs_django.backup.comparison import Comparison, LocalData
from litefs_django.backup.errors import IS_MOUNTED, BackupError, Refused, Waiting
from litefs_django.backup.node_record import Memory, NodeRecord, TakeoverPermit
from litefs_django.backup.records import (
    HEARTBEAT,
    SILENCE,
    BackupManifest,
    TakeoverRequest,
    read_manifest,
    read_takeover_request,
    write_takeover_request,
)
from litefs_django.backup.store import BackupStore
from litefs_django.litefs.transaction_files import Header

_EMPTY_SIZE = 1  # pages of a database without tables
_HANDOVER = 15.0  # seconds in which a former owner that is stopping may still write its manifest
_STEP = 5.0  # seconds between two records of the silence
_LEAST_WATCH = 10.0  # seconds after a restart, in which an owner can repeat a heartbeat that has failed

_FIX = (
    'If this node is a copy, set LITEFS["BACKUP"] to a new URL. To get the data in the backup back, stop all nodes, '
    "move their DATA_PATH away, and start them with `litefs_run --restore`. To make this node's data the newest "
    "state instead, run `manage.py litefs_backups --take-over` on it."
)


class Safeguards:
    """The checks for one database. They raise Refused, Waiting or another BackupError unless this node may continue.

    `newest` is this node's last transaction. `silent_owners` has the tokens of the owners that were silent until they
    counted as ended.
    """

    def __init__(self, store: BackupStore, cluster: ClusterMemory, record: NodeRecord) -> None:
        self.silent_owners: set[str] = set()
        self._store = store
        self._cluster = cluster
        self._record = record
        self._requested_at = -math.inf
        # By the owner's token. The next request overwrites the answer in the storage.
        self._approvals: dict[str, int] = {}
        self._watch: _SilenceWatch | None = None
        self._seen_permit: TakeoverPermit | None = None  # the one that the current check has read

    def end_watch(self) -> None:
        """Stop counting the owner's silence. The next check begins a new watch."""
        self._watch = None

    def interrupt(self) -> None:
        """Call this while the node is not the primary: another node may then write the manifest and the request."""
        self.end_watch()
        self._requested_at = -math.inf

    def check_earlier_refusal(self, newest: Header) -> None:
        """Repeat a stored refusal, unless a permit, an election or an approval can end it.

        The rules alone could pass later: a copy would take over while the real site restarts.
        """
        if not self._record.memory.refusal:
            return
        manifest = read_manifest(self._store)
        memory = self._record.memory
        if self._find_permit(manifest, newest) is not None:
            return
        if manifest is None:
            self._refuse(None, memory.refusal)
        if self._cluster.is_successor(manifest):
            return
        if not memory.needs_consent:
            self._refuse(manifest, memory.refusal)
        self._require_approval(manifest, memory.refusal)

    def check(self, manifest: BackupManifest | None, found: Comparison, newest: Header) -> None:
        """Apply the rules, in their order of precedence."""
        url = self._store.url
        permit = self._find_permit(manifest, newest)
        # Each file of ours has LiteFS's checksum. No permit allows mixing them with other files.
        if found.last_file is not None and not found.last_file.after:
            raise BackupError(f'{url} contains the backup of another program. Set LITEFS["BACKUP"] to a new URL.')
        # An admin has decided.
        if permit is not None and permit.is_forced:
            return
        if manifest is None:
            self._check_without_owner(found, has_permit=permit is not None)
            return
        # A failover: the election has chosen this node's data, and has ended the owner's role.
        if self._cluster.is_successor(manifest):
            return
        # With a permit, the data comes from this backup, perhaps from an earlier moment, into a new cluster.
        if permit is None:
            self._check_data(manifest, found)
        # Even with the right data, this node may be a copy of a site that still runs.
        if not self._watch_for_end(manifest, is_restored=permit is not None):
            raise Waiting(f"waiting up to {SILENCE:g} s to see if {manifest.node} still writes {url}")

    def _find_permit(self, manifest: BackupManifest | None, newest: Header) -> TakeoverPermit | None:
        """Return the permit to replace this owner. One that names an earlier owner has expired."""
        permit = self._seen_permit = self._record.permit()
        if permit is None or permit.token != (manifest.token if manifest else ""):
            return None
        # litefs_recover grants its permit before it restores. The empty database must not become the newest state.
        if not permit.is_forced and newest.size == _EMPTY_SIZE:
            raise Waiting(f"waiting until the database is restored from {self._store.url}")
        return permit

    def _check_without_owner(self, found: Comparison, *, has_permit: bool) -> None:
        """Check a backup that is new, or whose manifest is missing or damaged."""
        # A new backup would hide that the former one is gone.
        if not found.last_txid and self._record.has_written:
            raise BackupError(
                f"{self._store.url} does not contain the backup any more. {IS_MOUNTED} To begin a new one, set "
                'LITEFS["BACKUP"] to a new URL.'
            )
        # Without a manifest, no node can give its approval.
        if not has_permit and found.local_data is not LocalData.COMPLETE:
            self._refuse(None, _describe_lack(found))

    def _check_data(self, manifest: BackupManifest, found: Comparison) -> None:
        """Refuse unless this node has all stored transactions, or the owner's disk is in its cluster."""
        if self._cluster.is_other_cluster(manifest):
            self._refuse(manifest, "contains the backup of another cluster")
        if found.local_data is LocalData.COMPLETE:
            return
        reason = _describe_lack(found)
        # An approval covers only the loss in a failover. The owner's node may be following an old image.
        if found.local_data is LocalData.OUTDATED or not self._cluster.has_peers:
            self._refuse(manifest, reason)
        approved_txid = self._require_approval(manifest, reason)
        # If the backup has later transactions, the owner's disk is an old image, too.
        if approved_txid < found.last_txid:
            self._refuse(manifest, reason)

    def _require_approval(self, manifest: BackupManifest, reason: str) -> int:
        """Return the last TXID that the owner can have stored, according to its disk. Refuse while that is unknown."""
        txid = self._record.memory.last_of(manifest.token)
        if txid is None:  # the owner ran on another disk
            request = read_takeover_request(self._store)
            # An answer to a copy of the cluster does not show that the owner's disk is in this one.
            if request and request.consent is not None and self._cluster.has_cluster_token(request.cluster_token):
                self._approvals[request.against] = request.consent
            txid = self._approvals.get(manifest.token)
        if txid is None:
            self._watch_owner(manifest)  # so that both waits run at the same time
            # If the owner had this node's name, its disk was replaced, and no other node can answer.
            self._refuse(manifest, reason, needs_approval=manifest.node != self._cluster.name)
        return txid

    def _watch_for_end(self, manifest: BackupManifest, *, is_restored: bool) -> bool:
        """Return True if the owner has ended, and False if that is not known yet. Refuse if the owner runs."""
        if manifest.written_at is None:  # the owner has recorded its end
            return True
        if manifest.place == self._cluster.place:  # only one litefs_run at a time can use a directory
            return True
        if manifest.token in self._cluster.ended:  # it was silent in the backup of another database
            return True
        if self._watch_owner(manifest).has_ended:
            self.silent_owners.add(manifest.token)
            return True
        # A restore has just used the storage, and no moment of the new cluster can be restored before its snapshot.
        return is_restored and time.time() > manifest.written_at + SILENCE

    def _watch_owner(self, manifest: BackupManifest) -> _SilenceWatch:
        """Return the watch, updated with this manifest. Refuse if the owner runs."""
        if self._watch is None:
            self._watch = _SilenceWatch(manifest, self._record)
        self._watch.update(manifest)
        if self._watch.is_running:
            self._refuse(manifest, f"is written by another primary, {manifest.node}")
        return self._watch

    def _refuse(self, manifest: BackupManifest | None, reason: str, *, needs_approval: bool = False) -> NoReturn:
        """Store the refusal, so that a restart does not end it. Report it to the owner, and raise Refused."""
        self._record.remember(refusal=reason, needs_consent=needs_approval)
        # The permit of a restore would end this refusal. One that was granted during this check stays.
        permit = self._seen_permit
        if permit is not None and not permit.is_forced and permit == self._record.permit():
            self._record.revoke()
        # The owner reports a takeover request as a copy of its database. Another cluster is no copy.
        if manifest is not None and not self._cluster.is_other_cluster(manifest):
            self._request_takeover(manifest, needs_approval=needs_approval)
        message = f"{self._store.url} {reason}, so this node stores nothing."
        if manifest is not None and needs_approval:
            message += f" After a restart of all nodes, the backup continues by itself once {manifest.node} is back."
        raise Refused(f"{message} {_FIX}")

    def _request_takeover(self, manifest: BackupManifest, *, needs_approval: bool) -> None:
        """Write the takeover request, at most once in each HEARTBEAT. The owner reads it at that interval."""
        if time.monotonic() < self._requested_at + HEARTBEAT:
            return
        cluster_token = self._cluster.cluster_token if needs_approval else ""
        with suppress(BackupError):  # the refusal holds without a request, and the next one tries again
            request = TakeoverRequest(self._cluster.name, manifest.token, time.time(), cluster_token)
            write_takeover_request(self._store, request)
            self._requested_at = time.monotonic()


def answer_takeover_request(store: BackupStore, memory: Memory, cluster: ClusterMemory) -> bool:
    """Answer the request of the primary that this node follows. Raise BackupError.

    Return False if the manifest is another node's.
    """
    manifest = read_manifest(store)
    last = memory.last_of(manifest.token) if manifest else None
    if manifest is None or last is None:
        return False
    request = read_takeover_request(store)
    if request is None or request.against != manifest.token:
        return True
    if request.consent is None and cluster.has_cluster_token(request.cluster_token):
        write_takeover_request(store, replace(request, consent=last))
    return True


def _describe_lack(found: Comparison) -> str:
    if found.local_data is LocalData.UNKNOWN:
        return "ends with a transaction that LiteFS has deleted here, and may be from another database"
    return "contains transactions that this node lacks, as after a start from an old disk image"


class _SilenceWatch:
    """Finds out if the owner has ended, by watching its manifest.

    An old manifest proves little: the storage may have been away, and the clocks may differ. The node adds up its time
    watching the same manifest, so that frequent restarts do not stop the backup.
    """

    def __init__(self, manifest: BackupManifest, record: NodeRecord) -> None:
        self._manifest = manifest
        self._record = record
        self._began = time.monotonic()
        self._changed_at = self._began
        if record.memory.watched == _identity(manifest):
            self._changed_at -= record.memory.silence

    def update(self, manifest: BackupManifest) -> None:
        now = time.monotonic()
        if manifest != self._manifest:
            self._manifest = manifest
            self._changed_at = now
        silence = (now - self._changed_at) // _STEP * _STEP
        self._record.remember(watched=_identity(manifest), silence=min(silence, SILENCE - _LEAST_WATCH))

    @property
    def is_running(self) -> bool:
        return self._changed_at > self._began + _HANDOVER

    @property
    def has_ended(self) -> bool:
        return time.monotonic() >= self._changed_at + SILENCE


def _identity(manifest: BackupManifest) -> str:
    return f"{manifest.token} {manifest.written_at}"
