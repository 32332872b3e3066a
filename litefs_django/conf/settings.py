# ruff: noqa: RUF009 - `setting` returns a dataclass field
"""The LITEFS setting as typed values. Each key is declared here: its type, its default and an example.

`parse.parse_settings` creates these objects and validates them.
"""

from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, get_args
from urllib.parse import urlsplit

from litefs_django.conf import validators
from litefs_django.conf.validators import Network, seconds
from litefs_django.litefs.mount import UNNAMED

LeaderElectionMode = Literal["raft", "static"]
# With "strict", not even a primary with a single replica saves alone.
SynchronousMode = Literal[True, False, "strict"]
ForwardingMode = Literal["forward", "redirect", "replay"]

REQUIRED: Any = MISSING
# Seconds. A shorter lease leaves a primary no time to stop writing before another node may take over.
MIN_LEASE_TTL = 1.3
DEFAULT_FORWARDING_TIMEOUT = 20.0  # seconds
DEFAULT_PRIORITY = 1
SECRET_EXAMPLE = "the output of: python -c 'import secrets; print(secrets.token_urlsafe(32))', the same on all nodes"


@dataclass(frozen=True, slots=True)
class SettingKey:
    """A key of LITEFS. `example` continues "Write ..." in the hint for an invalid or missing value."""

    key: str
    read: Callable[[object], object]
    example: str


def setting[T](read: Callable[[object], T], default: T, example: str, *, key: str = "", repr: bool = True) -> T:
    """Declare a dataclass field that users set as `key`: by default the field's name in capitals."""
    metadata = {"declaration": SettingKey(key, read, example)}
    return field(default=default, repr=repr, metadata=metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """One machine of the cluster. Its name is LiteFS's hostname, which LiteFS writes into `.primary`."""

    name: str
    address: str = setting(
        validators.host, REQUIRED, "the host name or IP address that the other nodes connect to, like '10.0.0.1'"
    )
    url: str | None = setting(
        validators.base_url, None, "the base URL of the application server, like 'http://10.0.0.1:8000'"
    )
    public_url: str | None = setting(
        validators.base_url, None, "the base URL that visitors use, like 'https://web1.example.com'"
    )
    http_port: int = setting(validators.port, 20202, "a port, like 20202")  # of a site's own LiteFS
    relay_port: int = setting(validators.port, 20204, "a port, like 20204")
    is_witness: bool = setting(validators.flag, False, "True or False", key="WITNESS")
    priority: int = setting(
        validators.priority,
        DEFAULT_PRIORITY,
        "a number above 1 for a preferred primary, or 0 for a node that never is the primary",
    )

    @property
    def relay_url(self) -> str:
        """Base URL of the node's relay."""
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"https://{host}:{self.relay_port}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """All nodes, the name of this one and, if the primary is fixed, of that.

    Listed nodes run under litefs_run. Without NODES, `is_listed` is False, and `nodes` has only this one. It then runs
    alone under litefs_run, or on a site's own LiteFS, which may have further nodes.
    """

    nodes: tuple[Node, ...]
    is_listed: bool = True
    is_named: bool = False  # True if the settings have NODE
    this_name: str = setting(validators.text, REQUIRED, "this machine's name in NODES, like 'web1'", key="NODE")
    primary: str | None = setting(validators.text, None, "the name of the node that writes, like 'web1'")
    primary_url: str | None = setting(
        validators.url_pattern, None, "the base URL of the primary's server, like 'http://{name}.internal:8000'"
    )

    @property
    def this_node(self) -> Node:
        return next(node for node in self.nodes if node.name == self.this_name)

    @property
    def data_nodes(self) -> tuple[Node, ...]:
        """The nodes that have the databases: all except witnesses."""
        return tuple(node for node in self.nodes if not node.is_witness)

    @property
    def others(self) -> tuple[Node, ...]:
        """The data nodes except this one."""
        return tuple(node for node in self.data_nodes if node.name != self.this_name)

    def get(self, name: str | None) -> Node | None:
        return next((node for node in self.nodes if node.name == name), None)

    def find_primary(self, name: str | None) -> Node | None:
        """Return the node that LiteFS names as its primary. With NODES, only a listed node counts.

        Otherwise, its `url` is None unless PRIMARY_URL provides one.
        """
        if name is None or self.is_listed:
            return self.get(name)
        pattern = self.primary_url
        if pattern is not None and "{name}" not in pattern:
            host = urlsplit(pattern).hostname or ""
            # A static lease may report no host name, or the replica's own.
            name = host if name in (UNNAMED, self.this_name) else name
            return Node(name=name, address=host, url=pattern, public_url=pattern)
        if name == self.this_name:
            return self.this_node
        if pattern is None or not validators.is_node_name(name):
            return Node(name=name, address=name)
        url = pattern.replace("{name}", name)
        return Node(name=name, address=urlsplit(url).hostname or "", url=url, public_url=url)


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseConfig:
    """A database on the mount: Django's alias and the file name."""

    alias: str
    name: str


# The files of SHARED_DIRECTORIES. DATABASES lacks this database, so the site's migrations and routers never see it.
DIRECTORIES_DATABASE = DatabaseConfig(alias="litefs_directories", name="litefs_directories.sqlite3")


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsConfig:
    """Clients that may read the metrics: with one of the addresses, or with a token.

    `addresses` is None for the default: this machine and the IP addresses in NODES.
    """

    addresses: tuple[Network, ...] | None = setting(
        validators.networks, None, "a list of IP addresses or networks, like ['10.0.0.9', '10.1.0.0/16']"
    )
    tokens: tuple[str, ...] = setting(
        validators.secrets,
        (),
        "the output of: python -c 'import secrets; print(secrets.token_urlsafe(32))'",
        key="TOKEN",
        repr=False,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class AlertsConfig:
    """The recipients of alerts. The URLs are secrets. `site` is None for a name from ALLOWED_HOSTS."""

    mail_admins: bool = setting(validators.flag, False, "True or False")
    urls: tuple[str, ...] = setting(
        validators.service_urls, (), "a list of Apprise URLs, like ['ntfys://ntfy.example.com/TOPIC']", repr=False
    )
    heartbeat_url: str | None = setting(
        validators.heartbeat_url, None, "a URL, like 'https://ping.example.com/TOKEN'", repr=False
    )
    site: str | None = setting(validators.line, None, "the site's name, like 'example.com'")

    @property
    def channels(self) -> dict[str, str | None]:
        """The recipients of messages, by names that are not secret: their URLs, or None for mail."""
        mail = {"MAIL_ADMINS": None} if self.mail_admins else {}
        return {**mail, **{f"URLS[{index}]": url for index, url in enumerate(self.urls)}}


@dataclass(frozen=True, slots=True, kw_only=True)
class LiteFSSettings:
    """All of LITEFS, and the databases on LiteFS. Durations are in seconds.

    `parse_settings` supplies the defaults that depend on other settings, and that of `litefs_yml`.
    """

    cluster: ClusterConfig
    databases: tuple[DatabaseConfig, ...] = ()
    metrics: MetricsConfig | None = None
    alerts: AlertsConfig | None = None
    enabled: bool = setting(validators.flag, True, "True or False")
    mount_path: Path = setting(validators.directory, Path("/litefs"), "an absolute path, like '/litefs'")
    data_path: Path = setting(validators.directory, Path("/var/lib/litefs"), "an absolute path, like '/var/lib/litefs'")
    run_path: Path = setting(validators.directory, REQUIRED, "an absolute path, like '/run/litefs_django/mysite'")
    leader_election: LeaderElectionMode = setting(
        validators.one_of(*get_args(LeaderElectionMode)), REQUIRED, "'raft' or 'static'"
    )
    bind_address: str | None = setting(
        validators.bind_address, None, "an address of this machine, or '0.0.0.0' for all"
    )
    lease_ttl: float = setting(seconds(least=MIN_LEASE_TTL), REQUIRED, "seconds, like 3, or timedelta(seconds=3)")
    is_lease_ttl_set: bool = field(default=False, repr=False, compare=False)
    synchronous_mode: SynchronousMode = setting(validators.synchronous_mode, REQUIRED, "True, False or 'strict'")
    # LiteFS also limits the time for a snapshot to this.
    retention: float = setting(seconds(least=1), 600.0, "seconds, like 600, or timedelta(minutes=10)")
    backup: str | None = setting(
        validators.backup_url,
        None,
        "a URL, like 's3://my-bucket/mysite' or 's3://my-bucket/mysite?endpoint=https://s3.example.com'",
    )
    backup_keep: float = setting(
        validators.seconds_or_unlimited(least=86400),
        30 * 86400.0,
        "seconds, like 2592000, or timedelta(days=30), which is at least a day; or None to delete nothing",
    )
    # DRAIN_TIME can take up to half of it. The rest is for the requests in progress and for LiteFS.
    stop_timeout: float = setting(seconds(least=10), 25.0, "seconds, like 25, or timedelta(seconds=25)")
    drain_time: float = setting(seconds(), 0.0, "seconds, like 5, or timedelta(seconds=5)")
    max_lag: float = setting(seconds(least=0.001), 10.0, "seconds, like 10, or timedelta(seconds=10)")
    max_replication_wait: float = setting(
        validators.seconds_or_unlimited(), 30.0, "seconds, like 30, or timedelta(seconds=30), or None for no limit"
    )
    allow_other: bool = setting(validators.flag, False, "True or False")
    shared_directories: tuple[tuple[str, Path], ...] = setting(
        validators.named_directories, (), 'a dict with a name for each absolute path, like {"media": MEDIA_ROOT}'
    )
    litefs_yml: Mapping[str, Any] = setting(
        validators.mapping, REQUIRED, 'a dict of LiteFS\'s own keys, like {"log": {"format": "json"}}'
    )
    binary: str | None = setting(validators.program, None, "the path of a program, like '/usr/local/bin/litefs'")
    secrets: tuple[str, ...] = setting(validators.secrets, (), SECRET_EXAMPLE, key="SECRET", repr=False)
    forwarding: ForwardingMode = setting(
        validators.one_of(*get_args(ForwardingMode)), "forward", "'forward', 'redirect' or 'replay'"
    )
    forwarding_timeout: float = setting(
        seconds(least=0.001), DEFAULT_FORWARDING_TIMEOUT, "seconds, like 20, or timedelta(seconds=20)"
    )
    max_waiting_requests: int = setting(validators.count, 4, "a number below that of the server's threads, like 4")
    is_max_waiting_requests_set: bool = field(default=False, repr=False, compare=False)
    max_upload_size: int = setting(validators.count, 1 << 30, "a number of bytes, like 1073741824")
    reads: tuple[str, ...] = setting(validators.path_patterns, (), "a list of paths, like ['/blog/*']")
    writes: tuple[str, ...] = setting(validators.path_patterns, (), "a list of paths, like ['/login/callback/*']")
    read_your_writes_timeout: float = setting(seconds(), 1.0, "seconds, like 1, or timedelta(seconds=1)")

    @property
    def is_forwarding_timeout_exact(self) -> bool:
        """True if the timeout is below the default, and is therefore never extended."""
        return self.forwarding_timeout < DEFAULT_FORWARDING_TIMEOUT

    @property
    def shortest_lease(self) -> float:
        """The length of the shortest renewal, in seconds. A short lease helps only if other nodes can take over."""
        can_fail_over = not self.has_fixed_primary and len(self.cluster.nodes) >= 3
        return MIN_LEASE_TTL if can_fail_over and not self.is_lease_ttl_set else self.lease_ttl

    @property
    def all_databases(self) -> tuple[DatabaseConfig, ...]:
        """`databases`, and that of the shared directories if there are any."""
        return (*self.databases, DIRECTORIES_DATABASE) if self.shared_directories else self.databases

    @property
    def has_other_nodes(self) -> bool:
        """True if NODES lists another node with data, or if requests may go to a primary that only LiteFS names."""
        if self.cluster.is_listed:
            return len(self.cluster.data_nodes) > 1
        return self.cluster.primary_url is not None or self.forwarding != "forward"

    def without_secrets(self) -> LiteFSSettings:
        """Return the settings that the rules of health need, without any that may contain a secret."""
        return replace(self, secrets=(), alerts=None, metrics=None, litefs_yml={})

    @property
    def has_fixed_primary(self) -> bool:
        """True if PRIMARY names the primary, False if it is elected."""
        return self.leader_election == "static"

    @property
    def relay_host(self) -> str:
        """The host on which this node's relay listens."""
        return self.bind_address or self.cluster.this_node.address

    @property
    def relay_port(self) -> int:
        """The port of this node's relay. No node connects to an unlisted one, so any free port will do."""
        return self.cluster.this_node.relay_port if self.cluster.is_listed else 0

    @property
    def metrics_path(self) -> Path:
        """The directory that litefs_run provides for prometheus_client."""
        return self.run_path / "metrics"

    @property
    def forwarded_path(self) -> Path:
        """The directory in which application processes record the requests that other nodes have forwarded."""
        return self.run_path / "forwarded"


def endpoint(url: str) -> tuple[str | None, int]:
    """Return the host and the port of an http or https URL."""
    parts = urlsplit(url)
    return parts.hostname, parts.port or {"http": 80, "https": 443}[parts.scheme]
