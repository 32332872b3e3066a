"""Cluster state that the backup process keeps only in memory, so that a disk image does not contain it."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from secrets import token_hex

from litefs_django.backup.records import BackupManifest
from litefs_django.cluster.peers.peers import Peers
from litefs_django.system.threads import call_for_each

_TIMEOUT = 1.0  # seconds


@dataclass(slots=True, kw_only=True)
class ClusterMemory:
    """This process's knowledge of its cluster. LiteFS chooses a random id at each start (store.go, NewStore).

    - `own_ids`: the ids of this node's LiteFS since this process started; `own_id`: the last one
    - `has_followed`: True if this node has followed a primary since then; `primary`: the present one
    - `has_peers`: True if other nodes can become the primary
    - `ended`: the tokens of owners that this process has watched until they counted as gone
    - the other fields: this node's values for BackupManifest
    """

    name: str
    place: str
    site: tuple[str, ...] = ()
    cluster: str | None = None
    token: str = field(default_factory=partial(token_hex, 8))
    nodes: dict[str, str] = field(default_factory=dict)
    own_ids: set[str] = field(default_factory=set)
    own_id: str = ""
    has_followed: bool = False
    primary: str | None = None
    has_peers: bool = False
    ended: set[str] = field(default_factory=set)

    def ran_beside_owner(self, manifest: BackupManifest) -> bool:
        """Return True if this node was running in the owner's cluster, so that an election has given it the role."""
        if manifest.token == self.token:
            return True
        return not self.own_ids.isdisjoint(manifest.nodes.values())

    def is_other_cluster(self, manifest: BackupManifest) -> bool:
        """Return True if the owner's cluster id differs from this node's. An unknown id proves nothing."""
        return None not in (manifest.cluster, self.cluster) and manifest.cluster != self.cluster

    def update(self, peers: Peers) -> None:
        """Ask this node's LiteFS and, on the primary, those of the others."""
        own = peers.find_info(self.name, _TIMEOUT)
        self.primary = None if own is None or own.is_primary else own.primary
        if own is None or not own.node_id:
            return
        self.cluster = own.cluster_id
        self.own_ids.add(own.node_id)
        self.own_id = own.node_id
        if not own.is_primary and own.primary:
            self.has_followed = True
        if own.is_primary:
            others = [name for name in peers.urls if name != self.name]
            found = call_for_each(others, partial(peers.find_info, timeout=_TIMEOUT), _TIMEOUT)
            ids = {name: info.node_id for name, info in found.items() if info is not None and info.node_id}
            self.nodes = self.nodes | ids | {self.name: own.node_id}

    def primary_id(self, peers: Peers) -> str | None:
        """Return the id of the LiteFS that this node follows, or None."""
        name = self.primary
        info = peers.find_info(name, _TIMEOUT) if name and name in peers.urls else None
        if info is None or not info.is_primary or info.cluster_id != self.cluster:
            return None
        return info.node_id or None


def place_of(data_path: Path) -> str:
    """Return a text that only processes with this directory have, until the machine restarts. Raise OSError."""
    status = data_path.stat()
    boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    return hashlib.sha256(repr((boot, str(data_path), status.st_dev, status.st_ino)).encode()).hexdigest()[:16]
