"""Configuration of the lease process, which the supervisor passes in a file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from litefs_django._litefs.config.settings import DEFAULT_PRIORITY
from litefs_django._litefs.peers.identity import Identity
from litefs_django._litefs.system.json_records import ConfigFile


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseProcessConfig(ConfigFile):
    """Configuration of one node's lease process."""

    name: str
    nodes: Mapping[str, str]  # the address of each node's relay; for this node, the one on which it listens
    urls: Mapping[str, str]  # of the nodes with data, for requests to their LiteFS (Peers)
    identity: Identity
    ttl: float  # LEASE_TTL, in seconds
    directory: Path  # for the Raft file
    data_path: Path  # LiteFS's data directory
    is_bootstrap: bool
    listener: int  # the descriptor of the listening socket of Consul's API
    key: str  # of the lease, in LiteFS's requests
    litefs_url: str | None  # of this node's LiteFS; None for a witness
    run_path: Path  # for the node file and the control socket


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseProcessOptions(ConfigFile):
    """Further configuration, which the supervisor passes in a second file.

    `priority` is this node's PRIORITY, `application` its URL, and `https_identity` is for requests to that URL.
    """

    priority: int = DEFAULT_PRIORITY
    application: str | None = None
    https_identity: Identity | None = None
