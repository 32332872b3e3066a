"""Configuration of the lease process, which the supervisor passes in a file."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from litefs_django.conf.settings import DEFAULT_PRIORITY, SynchronousMode
from litefs_django.system.json_records import ConfigFile
from litefs_django.system.mutual_tls import Identity


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseProcessConfig(ConfigFile):
    """Configuration of one node's lease process."""

    name: str
    nodes: Mapping[str, str]  # the address of each node's relay; for this node, the one on which it listens
    urls: Mapping[str, str]  # of the nodes with data, for requests to their LiteFS (Peers)
    identity: Identity
    ttl: float  # LEASE_TTL, in seconds
    shortest_ttl: float | None = None  # of a renewal; None for `ttl`
    directory: Path  # for the Raft file
    data_path: Path  # LiteFS's data directory
    is_bootstrap: bool
    listener: int  # the descriptor of the listening socket of Consul's API
    key: str  # of the lease, in LiteFS's requests
    litefs_url: str | None  # of this node's LiteFS; None for a witness
    run_path: Path  # for the node file and the control socket
    fixed_primary: str | None = None
    synchronous_mode: SynchronousMode = True
    priority: int = DEFAULT_PRIORITY
    candidates: tuple[str, ...] = ()  # the nodes with data whose PRIORITY is above 0
    application: str | None = None  # this node's URL
    https_identity: Identity | None = None  # for requests to `application`
