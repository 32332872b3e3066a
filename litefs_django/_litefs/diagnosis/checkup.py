"""Check the running node and cluster, for litefs_check. System checks cover the settings.

All checks run at the same time, and each has a timeout.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlsplit

from litefs_django._litefs.config.directories import read_cluster_id
from litefs_django._litefs.config.settings import LiteFSSettings, endpoint
from litefs_django._litefs.config.validators import redacted
from litefs_django._litefs.diagnosis.backup_report import backup_problems, backup_reports
from litefs_django._litefs.diagnosis.lease_checkup import check_lease
from litefs_django._litefs.diagnosis.local_checkup import (
    LocalState,
    check_changed_settings,
    check_disk,
    check_http_port,
    check_mount,
    check_supervisor,
    mount_state,
)
from litefs_django._litefs.diagnosis.problems import replication_problems
from litefs_django._litefs.diagnosis.results import Finding, Lease, Level
from litefs_django._litefs.diagnosis.status import ask_supervisors, read_lease, supervisor_problems
from litefs_django._litefs.errors import SupervisorError
from litefs_django._litefs.peers.applications import health_check, https_identity
from litefs_django._litefs.peers.clocks import clock_offsets
from litefs_django._litefs.peers.control import supervisor_pid
from litefs_django._litefs.peers.identity import Identity
from litefs_django._litefs.peers.peers import NodeReport, Peers, ask_all_nodes, peers_from_settings
from litefs_django._litefs.start.joining import check_joining
from litefs_django._litefs.start.listening import find_listener
from litefs_django._litefs.system.node_file import NodeFile
from litefs_django._litefs.system.threads import call_for_each

_CONNECT_TIMEOUT = 2.0  # seconds
_MAX_ANSWER = 10_000  # bytes
_CLOCK_TOLERANCE = 1.0  # seconds; LiteFS reports no fractions


def check_up(settings: LiteFSSettings) -> Iterator[Finding]:
    """Yield the state of each part of this node and of the cluster."""
    peers, cluster = peers_from_settings(settings), settings.cluster
    generation, mount = NodeFile(settings.run_path).generation(), mount_state(settings.mount_path)
    unresponsive_pid = supervisor_pid(settings.run_path) if generation is None else None
    with ThreadPoolExecutor(4) as pool:
        answers = pool.submit(ask_all_nodes, peers, [node.name for node in cluster.data_nodes])
        listener = pool.submit(find_listener, settings)
        joining = pool.submit(_joining_problem, settings)
        asked = pool.submit(ask_supervisors, settings, peers)
        state = LocalState(generation, mount, listener.result(), unresponsive_pid)
        reports = [_without_foreign_litefs(report, settings, state) for report in answers.result()]
        joining_problem = "" if state.is_running else joining.result()
    supervisors = asked.result()
    if not settings.has_relay:  # with Raft, litefs_run chooses a free port
        yield from check_http_port(settings, state)
    yield check_supervisor(settings, state)
    for problem in supervisor_problems(supervisors):
        yield Finding("error", "supervisor", problem.message, problem.hint)
    if generation is not None:
        yield from check_changed_settings(settings)
    if not cluster.this_node.is_witness and unresponsive_pid is None:
        yield from check_mount(settings, state)
    if unresponsive_pid is None:
        yield from check_lease(settings, supervisors, is_supervised=generation is not None)
    if joining_problem:
        yield Finding("error", "cluster", joining_problem, "litefs_run does not start this node until this is fixed.")
    yield from _check_cluster(settings, peers, state, reports, read_lease(supervisors[cluster.this_name]))
    running = [report.name for report in reports if report.info and report.name != cluster.this_name]
    yield from _check_urls(settings, running)
    yield from check_clocks(peers, running)
    yield check_disk(settings.data_path)
    if settings.backup is not None and not cluster.this_node.is_witness:
        # This needs packages that only sites with a backup have.
        from litefs_django._litefs.diagnosis.backup_checkup import check_backup

        yield from check_backup(settings, _cluster_id(settings.data_path, reports))
        backups = [report for answer in supervisors.values() for report in backup_reports(settings, answer)]
        for problem in backup_problems(backups):
            yield Finding("error", "backup", problem.message, problem.hint)


def _cluster_id(data_path: Path, reports: Sequence[NodeReport]) -> str | None:
    """Return the id of this node's cluster; None before its first start."""
    with suppress(OSError):
        if (own := read_cluster_id(data_path)) is not None:
            return own
    return next((report.info.cluster_id for report in reports if report.info and report.info.cluster_id), None)


def _without_foreign_litefs(report: NodeReport, settings: LiteFSSettings, state: LocalState) -> NodeReport:
    """Return the report, or an error if another LiteFS answered on this node's port."""
    if report.name == settings.cluster.this_name and state.listener and not state.listener.is_ours:
        return NodeReport(name=report.name, error="another LiteFS answers", is_down=True)
    return report


def _joining_problem(settings: LiteFSSettings) -> str:
    """Return why litefs_run would refuse to start this node beside the others, or ""."""
    try:
        with suppress(OSError):  # only the user that runs litefs_run can read DATA_PATH
            check_joining(settings)
    except SupervisorError as error:
        return str(error)
    return ""


def _check_cluster(
    settings: LiteFSSettings, peers: Peers, state: LocalState, reports: Sequence[NodeReport], lease: Lease | None
) -> Iterator[Finding]:
    this = settings.cluster.this_name
    answering = [report for report in reports if report.info is not None]
    # The whole cluster may be down on purpose.
    level: Level = "error" if state.is_running or any(report.is_primary for report in answering) else "warning"
    for report in reports:
        if report.info is not None:
            if report.name != this:
                yield Finding("ok", report.name, _described(report))
        elif report.name != this:
            address = urlsplit(peers.urls[report.name]).netloc
            hint = f"Check that litefs_run is running there with the same settings, and that {address} is reachable."
            yield Finding(level, report.name, report.error, hint)
        elif state.mount == "responds" and (state.listener is None or state.listener.is_ours):
            yield Finding("error", f"{this} (here)", report.error, "LiteFS's log contains the reason.")
    if not answering:
        return
    problems = list(replication_problems(settings, reports, lease))
    for problem in problems:
        yield Finding(level, "cluster", problem.message, problem.hint)
    if not problems:
        yield Finding("ok", "cluster", "the nodes that answer are in sync")


def _check_urls(settings: LiteFSSettings, running: Sequence[str]) -> Iterator[Finding]:
    """Connect to the application server of each running node, and ask it for the node's name."""
    if settings.forwarding != "forward" or settings.cluster.this_node.is_witness:
        return
    urls = {node.name: node.url for node in settings.cluster.nodes if node.url and node.name in running}

    def connect(name: str) -> str:
        try:
            socket.create_connection(endpoint(urls[name]), _CONNECT_TIMEOUT).close()
        except OSError as error:
            return error.strerror or str(error)
        return ""

    problems = call_for_each(urls, connect, _CONNECT_TIMEOUT)
    for name in urls:
        if problem := problems.get(name, f"no answer within {_CONNECT_TIMEOUT:g} s"):
            yield Finding(
                "warning",
                "forwarding",
                f'LITEFS["NODES"]["{name}"]["URL"]: cannot connect to {redacted(urls[name])} ({problem}). '
                "Requests cannot be forwarded to this node.",
                "Check that the application server is running there and that this machine can reach it.",
            )
    reached = [name for name in urls if problems.get(name) == ""]
    identity = https_identity(settings)
    for name, found in call_for_each(reached, lambda name: _node_at(urls[name], identity), _CONNECT_TIMEOUT).items():
        if found == "":
            yield Finding(
                "warning",
                "forwarding",
                f"The server at {redacted(urls[name])} does not use LiteFSMiddleware. If MIDDLEWARE contains it, the "
                "server has other settings than this command, and maybe another database.",
                "Look for DJANGO_SETTINGS_MODULE in the server's configuration.",
            )
        elif found not in (None, name):
            yield Finding(
                "error",
                "forwarding",
                f'LITEFS["NODES"]["{name}"]["URL"]: {redacted(urls[name])} is the URL of {found}.',
                'Correct the "URL" of both nodes, on all machines.',
            )


def _node_at(url: str, identity: Identity | None) -> str | None:
    """Return the name of the node whose application answers at this URL.

    Return "" if the application has no health check, and None without a valid answer.
    """
    try:
        with health_check(url, "liveness", _CONNECT_TIMEOUT, identity) as response:
            return "" if response.status == 404 else str(json.loads(response.read(_MAX_ANSWER))["node"])
    except (OSError, HTTPException, ValueError, LookupError, TypeError):
        return None


def _described(report: NodeReport) -> str:
    if report.is_primary:
        return "primary"
    lag = "not connected yet" if report.lag is None else f"last heard from its primary {report.lag:.1f} s ago"
    return f"replica, {lag}"


def check_clocks(peers: Peers, names: Sequence[str]) -> Iterator[Finding]:
    """Compare the clocks of these nodes with this machine's, as exactly as LiteFS reports them."""
    offsets, is_wrong = clock_offsets(peers, names), False
    for name, (least, most) in offsets.items():
        if least > _CLOCK_TOLERANCE or most < -_CLOCK_TOLERANCE:
            is_wrong = True
            nearest, furthest = sorted((abs(least), abs(most)))
            yield Finding(
                "warning",
                "clocks",
                f"The clock of {name} is {nearest:.0f} to {furthest:.0f} s {'ahead of' if least > 0 else 'behind'} "
                "this machine's. The lag of replicas is wrong by the same amount.",
                "Synchronise the clocks of all nodes (NTP).",
            )
    if offsets and not is_wrong:
        furthest = max(abs(bound) for offset in offsets.values() for bound in offset)
        yield Finding("ok", "clocks", f"differ by at most {furthest:.1f} s (LiteFS reports whole seconds)")
