"""Configuration that `manage.py litefs_run` passes to the supervisor, which never imports Django or the project."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from litefs_django.cluster.peers.peers import Peers
from litefs_django.litefs.positions import Positions
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.json_records import ConfigFile
from litefs_django.system.mutual_tls import Identity

Command = tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseCommand:
    """This node's lease process.

    `command` inherits `listener`, the Unix socket at `path`. `ttl` is the seconds of its shortest lease.
    """

    command: Command
    listener: int
    path: Path
    ttl: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorConfig(ConfigFile):
    """One node, checked and ready to start. Paths are absolute.

    `primary` is None if the primary is elected; `urls` and `identity` are those of Peers; `applications` are the base
    URLs of the application servers by node, where they are known;
    `directory_locks` are open descriptors; `settings` is for litefs_check (conf/changed_settings.py). Witnesses run
    neither LiteFS nor commands.
    """

    name: str
    primary: str | None
    mount_path: Path
    data_path: Path
    run_path: Path
    urls: Mapping[str, str]
    identity: Identity
    lease: LeaseCommand
    directory_locks: tuple[int, ...]
    settings: Mapping[str, str]
    applications: Mapping[str, str] = field(default_factory=dict)
    witnesses: Mapping[str, str] = field(default_factory=dict)  # the URLs of their relays
    https_identity: Identity | None = None  # for requests to `applications`
    databases: tuple[str, ...] = ()
    directories: Mapping[str, Path] = field(default_factory=dict)  # the shared ones, by name
    directory_settings: str = ""  # Django's settings for their process, as JSON
    is_bootstrap: bool = False  # the node waits for no other one
    litefs: Command = ()
    litefs_as_replica: Command = ()  # a LiteFS that never becomes the primary
    search_path: str = ""  # PATH with fusermount3
    application: Command = ()
    on_primary: tuple[Command, ...] = ()
    backup: Command = ()  # stores all transactions while this node is the primary
    restore: Command = ()  # exits with 0 once the databases on this node are filled from the backup, or need not be
    migrate: Command = ()  # exits with 0 once all migrations are applied on this node
    reload: Command = ()  # asks the supervisor for a reload if the project can start
    stop_timeout: float = 0.0
    drain_time: float = 0.0
    max_lag: float = 10.0
    max_replication_wait: float = 30.0

    @property
    def command_timeout(self) -> float:
        """Seconds that the `--on-primary` commands have to stop."""
        return self.stop_timeout / 2

    @property
    def is_elected(self) -> bool:
        """True if any node can become the primary."""
        return self.primary is None

    @property
    def litefs_address(self) -> str:
        """Address and port of LiteFS's HTTP API, for the node file."""
        return urlsplit(self.urls[self.name]).netloc

    @property
    def peers(self) -> Peers:
        return Peers(self.urls, self.identity)

    @property
    def others(self) -> list[str]:
        """Names of the other data nodes."""
        return [name for name in self.urls if name != self.name]

    def find_positions(self, name: str, timeout: float) -> Positions | None:
        """Return the positions of a node's databases; None if its LiteFS does not answer."""
        try:
            return self.peers.client(name, timeout).positions()
        except LiteFSApiError:
            return None

    def set_inheritable(self, is_inheritable: bool) -> None:
        """Set whether new processes inherit the directory locks and the lease process's socket."""
        for descriptor in (*self.directory_locks, self.lease.listener):
            os.set_inheritable(descriptor, is_inheritable)
