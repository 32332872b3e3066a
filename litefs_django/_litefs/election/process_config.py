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
    """Configuration of one node's lease process.

    - `nodes`: the addresses of all nodes' relays, by name; for this node, the one on which it listens
    - `urls`, `identity`: for requests to other nodes (Peers)
    - `ttl`: LEASE_TTL in seconds
    - `directory`: for the Raft file; `data_path`: LiteFS's data directory
    - `listener`: descriptor of the listening socket of Consul's API
    - `key`: the lease's key in LiteFS's requests
    - `litefs_url`: URL of this node's LiteFS; None for a witness
    - `run_path`: for the node file and the control socket
    """

    name: str
    nodes: Mapping[str, str]
    urls: Mapping[str, str]
    identity: Identity
    ttl: float
    directory: Path
    data_path: Path
    is_bootstrap: bool
    listener: int
    key: str
    litefs_url: str | None
    run_path: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseProcessOptions(ConfigFile):
    """Further configuration, which the supervisor passes in a second file.

    `priority` is this node's PRIORITY, `application` its URL, and `https_identity` is for requests to that URL.
    """

    priority: int = DEFAULT_PRIORITY
    application: str | None = None
    https_identity: Identity | None = None
