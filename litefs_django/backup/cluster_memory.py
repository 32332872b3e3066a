"""Cluster state that the backup process keeps only in memory, so that a disk image does not contain it."""

import hashlib
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from secrets import token_hex

from litefs_django.backup.records import BackupManifest
from litefs_django.cluster.raft.links.cluster_token import read_primary_token
from litefs_django.litefs.api import LiteFSClient
from litefs_django.system.errors import LiteFSApiError


@dataclass(slots=True, kw_only=True)
class ClusterMemory:
    """The backup process's knowledge of its cluster.

    - `has_followed`: True if this node has followed a primary since this process started; `primary`: the present one
    - `has_peers`: True if other nodes can become the primary
    - `ended`: the tokens of owners that this process has watched until they counted as gone
    - the other fields: this node's values for BackupManifest
    """

    name: str
    place: str
    site: tuple[str, ...] = ()
    cluster: str | None = None
    token: str = field(default_factory=partial(token_hex, 8))
    cluster_token: str = ""
    has_followed: bool = False
    primary: str | None = None
    has_peers: bool = False
    ended: set[str] = field(default_factory=set)

    def is_successor(self, manifest: BackupManifest) -> bool:
        """Return True if this process is the owner, or if the owner's cluster has elected it without ever stopping."""
        return manifest.token == self.token or self.has_cluster_token(manifest.cluster_token)

    def has_cluster_token(self, token: str) -> bool:
        """Return True if this is the token of the running cluster. An unknown token proves nothing."""
        return bool(token) and token == self.cluster_token

    def is_other_cluster(self, manifest: BackupManifest) -> bool:
        """Return True if the owner's cluster id differs from this node's. An unknown id proves nothing."""
        return None not in (manifest.cluster, self.cluster) and manifest.cluster != self.cluster

    def read_cluster_token(self, run_path: Path) -> None:
        """Read the token that the lease process has published. Keep the last one if the file was removed."""
        self.cluster_token = read_primary_token(run_path) or self.cluster_token

    def update(self, litefs: LiteFSClient) -> None:
        """Ask this node's LiteFS for its cluster and its primary."""
        info = None
        with suppress(LiteFSApiError):  # LiteFS is starting, or has stopped
            info = litefs.info()
        self.primary = None if info is None or info.is_primary else info.primary
        if info is not None:
            self.cluster = info.cluster_id
        if self.primary is not None:
            self.has_followed = True


def place_of(data_path: Path) -> str:
    """Return a text that only processes with this directory have, until the machine restarts. Raise OSError."""
    status = data_path.stat()
    boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii")
    return hashlib.sha256(repr((boot, str(data_path), status.st_dev, status.st_ino)).encode()).hexdigest()[:16]
