"""Asks all nodes for their state."""

import errno
import os
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from http.client import HTTPException
from pathlib import Path

from litefs_django.backup.status_file import read_json
from litefs_django.cluster.peers.applications import health_check
from litefs_django.cluster.peers.peers import NodeReport, Peers, ask_all_nodes, peers_from_settings
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.replication import unreplicated
from litefs_django.conf.directories import free_space
from litefs_django.conf.own_litefs import followed_name, is_own_litefs, mount_of
from litefs_django.conf.settings import ClusterConfig, LiteFSSettings, Node
from litefs_django.health.disk import wanted_space
from litefs_django.health.supervisor_status import SupervisorStatus, ask_own_status, ask_status
from litefs_django.system import host_names
from litefs_django.system.errors import LiteFSApiError, MountError
from litefs_django.system.threads import call_for_each, run_in_thread

# Seconds.
_OWN_STATUS_WAIT = 0.2  # after this, the other nodes are asked without it
_LOOKUP_TIMEOUT = 0.1
_CONNECT_TIMEOUT = 0.75  # a kernel accepts a connection in one round trip, however busy its machine is


@dataclass(frozen=True, slots=True)
class Facts:
    """A snapshot of the cluster.

    - `reports`: the answer of each data node's LiteFS
    - `supervisors`: by name, of all nodes
    - `clocks`: the lower and upper bound of each other node's clock offset, in seconds; positive if it is ahead
    - `unreachable`: the voters that are not connected to this node, and whose machines do not answer at all
    - `is_own_litefs`: True if the site runs LiteFS itself; then only this node is known
    - `forwarding_error`: on such a replica, why the primary does not answer at PRIMARY_URL; None if it was not asked
    """

    settings: LiteFSSettings
    reports: Sequence[NodeReport] = ()
    supervisors: Mapping[str, SupervisorStatus] = field(default_factory=dict)
    clocks: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    unreachable: Sequence[str] = ()
    is_own_litefs: bool = False
    forwarding_error: str | None = None

    def supervisor(self, name: str | None) -> SupervisorStatus:
        return self.supervisors.get(name or "", SupervisorStatus())

    @property
    def own(self) -> SupervisorStatus:
        return self.supervisor(self.settings.cluster.this_name)

    @property
    def lease(self) -> LeaseStatus | None:
        """The lease as this node sees it."""
        return self.own.lease

    @property
    def answering(self) -> list[str]:
        """Names of the nodes whose LiteFS answers."""
        return [report.name for report in self.reports if report.info]


def gather_facts(settings: LiteFSSettings, timeout: float = 2.0, peers: Peers | None = None) -> Facts:
    """Ask all nodes at once, for at most twice `timeout` seconds. With `peers`, SECRET is not needed.

    A voter that is not connected first gets one second to accept a connection, so that a dead one costs no more.
    With a site's own LiteFS, four steps follow each other, and each may take `timeout`.
    """
    peers = peers or peers_from_settings(settings)
    if is_own_litefs(settings):
        return _gather_own_facts(settings, peers, timeout)
    cluster = settings.cluster
    relays = replace(peers, urls={node.name: node.relay_url for node in cluster.nodes})
    # A supervisor itself waits 1 s each for LiteFS and the lease process.
    status_timeout = timeout + 0.5
    # A witness has no LiteFS to ask for the time. Its clock decides which of two nodes with data is wrong.
    witness_clocks = {}
    # The timeout must outlast `call_for_each`, so that a supervisor that hangs keeps its entry in `silent`.
    own = run_in_thread(lambda: _read_own_status(settings, 2 * status_timeout))
    unreachable = _find_unreachable(cluster, own)

    def ask_supervisor(name: str) -> SupervisorStatus:
        if name == cluster.this_name:
            return own.result()
        began = time.time()
        status = ask_status(relays, name, status_timeout)
        is_witness = name not in peers.urls
        if is_witness and status.time:
            # The witness has read its clock at some moment between the request and the answer.
            witness_clocks[name] = (status.time - time.time(), status.time - began)
        return status

    def to_ask(names: Iterable[str]) -> list[str]:
        return [name for name in names if name not in unreachable]

    reports = run_in_thread(lambda: ask_all_nodes(peers, to_ask(peers.urls), timeout))
    clocks = run_in_thread(lambda: clock_offsets(peers, to_ask(node.name for node in cluster.others), timeout))
    silent = {name: SupervisorStatus(node=name, error="litefs_run did not answer.", hangs=True) for name in relays.urls}
    supervisors = silent | call_for_each(to_ask(relays.urls), ask_supervisor, status_timeout)
    by_name = unreachable | {report.name: report for report in reports.result()}
    in_order = [by_name[name] for name in peers.urls]
    return Facts(settings, in_order, supervisors, clocks.result() | witness_clocks, list(unreachable))


def _find_unreachable(cluster: ClusterConfig, own: Future[SupervisorStatus]) -> dict[str, NodeReport]:
    """Return a report of each voter that Raft has lost, and whose machine neither accepts nor refuses a connection."""
    wait([own], _OWN_STATUS_WAIT)
    lease = own.result().lease if own.done() else None
    if lease is None:
        return {}
    lost = {node.name: node for node in cluster.nodes if node.name in {*lease.members} - {*lease.reachable}}
    found = call_for_each(lost, lambda name: _try_connection(lost[name]), _CONNECT_TIMEOUT + 2 * _LOOKUP_TIMEOUT)
    return {name: report for name, report in found.items() if report is not None}


def _try_connection(node: Node) -> NodeReport | None:
    """Return the report of a node whose machine does not answer, or None if it may."""
    try:
        addresses = host_names.resolve(node.address, _LOOKUP_TIMEOUT)
    except OSError:
        return None
    if len(addresses) > 1:  # one that is silent proves nothing
        return None
    try:
        socket.create_connection((addresses[0], node.relay_port), _CONNECT_TIMEOUT).close()
    except TimeoutError:
        error_text = f"{node.relay_url} did not answer within {_CONNECT_TIMEOUT:g} s."
        return NodeReport(name=node.name, error=error_text, has_timed_out=True)
    except OSError as error:
        if error.errno == errno.EHOSTUNREACH:
            return NodeReport(name=node.name, error=f"{node.relay_url} did not answer: {error.strerror}.")
    return None


def _gather_own_facts(settings: LiteFSSettings, peers: Peers, timeout: float) -> Facts:
    """Ask a site's own LiteFS. Its mount shows the primary even if a static lease has no host name."""
    name = settings.cluster.this_name
    mount = mount_of(settings)

    def read_mount() -> str | None:
        mount.lag()  # raises MountError if nothing is mounted
        return followed_name(settings, mount)

    following = run_in_thread(read_mount)
    (report,) = ask_all_nodes(peers, [name], timeout)
    try:
        followed = following.result(timeout)
    except (MountError, TimeoutError) as error:
        report = NodeReport(name=name, error=str(error) or f"LiteFS does not respond on {settings.mount_path}.")
    else:
        if report.is_primary and followed is not None:
            error_text = f"LiteFS is the primary on HTTP_PORT, but a replica on {settings.mount_path}."
            report = NodeReport(name=name, error=error_text)
    if report.info is None:
        return Facts(settings, [report], is_own_litefs=True)
    data_path = Path(report.info.path)

    def read_disk() -> SupervisorStatus:
        return SupervisorStatus(node=name, free_space=free_space(data_path), wanted_space=wanted_space(data_path))

    try:
        status = run_in_thread(read_disk).result(timeout)
    except TimeoutError:
        status = SupervisorStatus(node=name)
    report = replace(report, info=replace(report.info, primary=followed))
    forwarding_error = _ask_primary_server(settings, followed, timeout)
    return Facts(settings, [report], {name: status}, is_own_litefs=True, forwarding_error=forwarding_error)


def _ask_primary_server(settings: LiteFSSettings, followed: str | None, timeout: float) -> str | None:
    """Return why no primary answers at PRIMARY_URL, or "". Return None if this node forwards nothing."""
    primary = settings.cluster.find_primary(followed)
    if primary is None or primary.url is None or settings.forwarding != "forward":
        return None
    url = primary.url

    def ask() -> str:
        with health_check(url, "primary", timeout) as response:
            return "" if response.status == 200 else f"/litefs/primary returned status {response.status}"

    try:
        # The connection's timeout does not cover DNS.
        return run_in_thread(ask).result(timeout)
    except (OSError, HTTPException) as error:
        return str(error) or "timed out"


def _read_own_status(settings: LiteFSSettings, timeout: float) -> SupervisorStatus:
    """Return this node's status. Complete it from the disk if the supervisor is down."""
    status = ask_own_status(settings.run_path, timeout)
    # With problems, stay off the disk: one of them may be that it hangs.
    if status.wanted_space or status.problems:
        return status
    existing = next(path for path in (settings.data_path, *settings.data_path.parents) if os.path.exists(path))
    return replace(
        status,
        free_space=free_space(existing),
        wanted_space=wanted_space(existing),
        unreplicated=unreplicated.find(settings.data_path),
        backup=read_json(settings.run_path),
    )


def clock_offsets(peers: Peers, names: Iterable[str], timeout: float = 2.0) -> dict[str, tuple[float, float]]:
    """Return LiteFSClient.clock_offset() of each node that answers within `timeout` seconds."""

    def ask(name: str) -> tuple[float, float] | None:
        try:
            return peers.client(name, timeout).clock_offset()
        except LiteFSApiError:
            return None

    found = call_for_each(names, ask, timeout)
    return {name: offset for name, offset in found.items() if offset is not None}
