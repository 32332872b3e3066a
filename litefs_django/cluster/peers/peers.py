"""The cluster's nodes as this node reaches them, and their state."""

import ssl
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection

from litefs_django.conf.own_litefs import is_own_litefs
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc.node_file import NodeFile
from litefs_django.litefs.api import LiteFSClient, NodeInfo, RelayEndpoint, shows_other_secret
from litefs_django.litefs.positions import Position
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.mutual_tls import Identity
from litefs_django.system.threads import call_for_each

# Nothing listens on the port, or a relay has closed the connection because it cannot reach its LiteFS.
_NOT_RUNNING = (ConnectionRefusedError, ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)


@dataclass(frozen=True, slots=True)
class Peers:
    """URLs of all data nodes by name: LiteFS's own or, with an `identity`, the other nodes' relays.

    If `idle` is a dictionary, `info` and `positions` keep their connections there: a TLS handshake costs more.
    """

    urls: Mapping[str, str]
    identity: Identity | None = None
    idle: dict[str, deque[HTTPConnection]] | None = None

    def client(self, name: str, timeout: float = 2.0) -> LiteFSClient:
        """Return a client for the LiteFS of a node. Raise KeyError if there is no such node."""
        url = self.urls[name]
        peer = None
        if self.identity is not None and url.startswith("https:"):
            peer = RelayEndpoint(name, self.identity)
        idle = None if self.idle is None else self.idle.setdefault(name, deque())
        return LiteFSClient(url, timeout, peer, idle)

    def find_info(self, name: str, timeout: float) -> NodeInfo | None:
        """Return the state of a node's LiteFS; None if it does not answer."""
        try:
            return self.client(name, timeout).info()
        except LiteFSApiError:
            return None


def peers_from_settings(settings: LiteFSSettings) -> Peers:
    """Return the data nodes in LITEFS["NODES"]. A single node needs no identity."""
    cluster = settings.cluster
    urls = {node.name: node.relay_url for node in cluster.data_nodes}
    if cluster.this_name in urls:  # a witness has no LiteFS
        urls[cluster.this_name] = local_litefs_url(settings)
    if len(cluster.nodes) == 1:
        return Peers(urls)
    # This import is slow, and a server's start does not need it.
    from litefs_django.cluster.peers.certificates import issue

    return Peers(urls, issue(cluster.this_name, settings.secrets))


def local_litefs_url(settings: LiteFSSettings) -> str:
    """Return the base URL of this node's LiteFS. Its port is 0 while litefs_run, which chooses it, is not running."""
    if is_own_litefs(settings):
        return f"http://127.0.0.1:{settings.cluster.this_node.http_port}"
    return f"http://{NodeFile(settings.run_path).litefs_address() or '127.0.0.1:0'}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """State of a node. Without an answer, `info` is None and `error` is the reason.

    `lag` is in seconds, None if the node has never been in sync. `is_down` is True if its machine has answered that
    LiteFS is not running, `has_timed_out` if it may only be busy, `has_other_secret` if SECRET differs there.
    """

    name: str
    error: str = ""
    is_down: bool = False
    has_timed_out: bool = False
    has_other_secret: bool = False
    info: NodeInfo | None = None
    lag: float | None = None
    positions: Mapping[str, Position] = field(default_factory=dict)

    @property
    def is_primary(self) -> bool:
        return self.info is not None and self.info.is_primary


def ask_all_nodes(peers: Peers, names: Sequence[str], timeout: float = 2.0) -> list[NodeReport]:
    """Return a report of each node, in the order of `names`, within twice `timeout` seconds.

    The primary's positions are read again after all others, so that no replica appears to be ahead of it.
    """

    def ask(client: LiteFSClient, name: str) -> NodeReport:
        return NodeReport(name=name, info=client.info(), lag=client.lag(), positions=client.positions())

    reports = _reports(peers, names, ask, timeout)
    primaries = [name for name, report in reports.items() if report.is_primary]

    def update_positions(client: LiteFSClient, name: str) -> NodeReport:
        return replace(reports[name], positions=client.positions())

    updated = reports | _reports(peers, primaries, update_positions, timeout)
    return list(updated.values())


def _reports(
    peers: Peers, names: Sequence[str], ask: Callable[[LiteFSClient, str], NodeReport], timeout: float
) -> dict[str, NodeReport]:
    def report(name: str) -> NodeReport:
        try:
            return ask(peers.client(name, timeout), name)
        except LiteFSApiError as error:
            # This node's own URL has port 0 while litefs_run is not running.
            is_down = isinstance(error.__cause__, _NOT_RUNNING) or peers.urls[name].endswith(":0")
            has_timed_out = isinstance(error.__cause__, TimeoutError)
            return NodeReport(
                name=name,
                error=str(error),
                is_down=is_down,
                has_timed_out=has_timed_out,
                has_other_secret=shows_other_secret(error.__cause__),
            )

    # The client's timeout does not cover DNS lookups, which can take 30 s (resolv.conf(5)).
    found = call_for_each(names, report, timeout)
    for name in names:
        if name not in found:
            message = f"{peers.urls[name]}/info did not answer within {timeout:g} s."
            found[name] = NodeReport(name=name, error=message, has_timed_out=True)
    return {name: found[name] for name in names}
