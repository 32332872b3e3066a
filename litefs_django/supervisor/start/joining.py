"""Checks against the running cluster before LiteFS starts. LiteFS itself compares only cluster IDs."""

from pathlib import Path

from litefs_django.cluster.peers.peers import NodeReport, Peers, ask_all_nodes, peers_from_settings
from litefs_django.cluster.raft.raft_file import NAME as RAFT_FILE
from litefs_django.cluster.raft.raft_file import RAFT_DIRECTORY, RaftFile
from litefs_django.conf.directories import read_cluster_id
from litefs_django.conf.settings import ClusterConfig, LiteFSSettings
from litefs_django.health.supervisor_status import ask_status
from litefs_django.litefs.transaction_files import LtxFiles
from litefs_django.system.errors import SupervisorError
from litefs_django.system.mutual_tls import Identity
from litefs_django.system.paths import exists
from litefs_django.system.threads import call_for_each
from litefs_django.system.waiting import wait_for

_TIMEOUT = 1.0  # seconds; nodes that do not answer are ignored
_MEMBERS_TIMEOUT = 2.5
# Seconds. After a power failure, the other nodes close their connections within 1.2 s (raft/links/connections.py).
_DISCONNECT_TIMEOUT = 5.0


def check_joining(settings: LiteFSSettings) -> None:
    """Raise SupervisorError if this node would become a second primary, or a primary without the latest data."""
    others = [node.name for node in settings.cluster.others]
    reports = [report for report in ask_all_nodes(peers_from_settings(settings), others, _TIMEOUT) if report.info]
    _check_cluster_id(settings.data_path, reports)
    if settings.has_fixed_primary:
        _check_primary(settings.cluster.primary, reports)
        if settings.cluster.primary == settings.cluster.this_name:
            _check_positions(settings.data_path, reports)


def check_name(cluster: ClusterConfig, identity: Identity) -> None:
    """Raise SupervisorError if another machine with this node's name is running: the node would have two votes."""
    this = cluster.this_name
    peers = Peers({node.name: node.relay_url for node in cluster.nodes if node.name != this}, identity)

    def is_connected_to(name: str) -> bool:
        lease = ask_status(peers, name, _TIMEOUT).lease
        return lease is not None and this in lease.reachable

    def is_name_free() -> bool:
        return not any(call_for_each(peers.urls, is_connected_to, _TIMEOUT).values())

    if not wait_for(is_name_free, _DISCONNECT_TIMEOUT, pause=0.1):
        raise SupervisorError(
            f'LITEFS["NODE"]: {this} is already running on another machine. Stop litefs_run there first, or '
            'correct "NODE" here.'
        )


def check_members(cluster: ClusterConfig, peers: Peers, raft_file: RaftFile) -> None:
    """Raise SupervisorError if a member is not in NODES: this node could not replicate from it."""
    missing = set(raft_file.record.member_list.names) - {node.name for node in cluster.nodes}
    for name in peers.urls.keys() - {cluster.this_name}:
        if not missing:
            break
        # They may have been removed while this node was down, so ask the others.
        lease = ask_status(peers, name, _MEMBERS_TIMEOUT).lease
        if lease and lease.members:
            missing.intersection_update(lease.members)
    if missing:
        name = min(missing)
        raise SupervisorError(
            f'LITEFS["NODES"] does not contain all members of the cluster: {", ".join(sorted(missing))}. Add them, or '
            f'first run "manage.py litefs_members --remove {name}" on a running node. If a majority of the members is '
            "lost for good, use --bootstrap."
        )


def check_unlisted(settings: LiteFSSettings) -> None:
    """Raise SupervisorError if this node has had others, or seems to have some. They would lack what it writes."""
    directory = settings.data_path / RAFT_DIRECTORY
    if exists(directory / RAFT_FILE) and RaftFile(directory).record.member_list.names != (settings.cluster.this_name,):
        raise SupervisorError(
            f'LITEFS["NODES"] is missing, but {settings.data_path} belongs to a cluster. List its nodes. If the others '
            f"are gone for good, list only this one and use --bootstrap, or remove {directory}."
        )
    if settings.cluster.is_named or settings.has_other_nodes:
        key = "NODE" if settings.cluster.is_named else "FORWARDING"
        raise SupervisorError(
            f'LITEFS["NODES"] is missing, but LITEFS["{key}"] is set. Each machine would be a separate primary, with '
            f'its own data. List the nodes. If the site has only this machine, remove "{key}".'
        )


def _check_cluster_id(data_path: Path, reports: list[NodeReport]) -> None:
    own = read_cluster_id(data_path)
    for report in reports:
        if own is not None and report.info and report.info.cluster_id not in (None, own):
            raise SupervisorError(
                f'LITEFS["DATA_PATH"]: {str(data_path)!r} belongs to cluster {own}, but {report.name} to cluster '
                f'{report.info.cluster_id}. Check LITEFS["NODES"]. To join the cluster of {report.name}, move '
                f"{data_path} away: this node then copies the databases from the primary."
            )


def _check_primary(primary: str | None, reports: list[NodeReport]) -> None:
    for report in reports:
        if report.is_primary and report.name != primary:
            raise SupervisorError(
                f'LITEFS["PRIMARY"] is {primary!r} on this node, but {report.name!r} is the primary of the running '
                f"cluster. Two primaries lose writes. To join the cluster, set it to {report.name!r}. To change the "
                "primary, first stop litefs_run on all nodes."
            )


def _check_positions(data_path: Path, reports: list[NodeReport]) -> None:
    for report in reports:
        for name, position in sorted(report.positions.items()):
            # LiteFS syncs each LTX file before it sends it to replicas, and always keeps the last one.
            own = LtxFiles(data_path / "dbs" / name / "ltx").last
            if position.txid > own:
                state = f"is at TXID {own:x}" if own else "is missing"
                raise SupervisorError(
                    f'LITEFS["DATA_PATH"]: database {name!r} {state} in {str(data_path)!r}, but at TXID '
                    f"{position.txid:x} on {report.name}. With this node as the primary, the newer transactions would "
                    f'be lost. Restore the directory, or set LITEFS["PRIMARY"] to {report.name!r} on all nodes.'
                )
