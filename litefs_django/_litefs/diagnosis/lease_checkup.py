"""Check this node's lease process, its port and its connections to the other nodes (Raft only)."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping
from typing import Any

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.diagnosis.in_sync_report import Supervisors, in_sync_problems
from litefs_django._litefs.diagnosis.problems import member_problems
from litefs_django._litefs.diagnosis.results import Finding
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.replication import unreplicated
from litefs_django._litefs.start.listening import bind_problem

_RESTART_HINT = "Restart litefs_run on each node that you change."


def check_lease(settings: LiteFSSettings, supervisors: Supervisors, *, is_supervised: bool) -> Iterator[Finding]:
    """Yield nothing without Raft. `is_supervised` is True if this node's supervisor is running."""
    if not settings.has_lease_process:
        return
    this = settings.cluster.this_name
    own = supervisors[this] if is_supervised else {}
    status, error = LeaseStatus.read(own.get("lease")), own.get("error")
    yield _check_port(settings, is_supervised=is_supervised)
    if status:
        for reason in status.refused.values():
            yield Finding("error", "settings", reason, _RESTART_HINT)
        yield from _check_synchronous_mode(this, supervisors)
        yield _check_leader(status)
        yield from _check_voters(this, status)
        for problem in member_problems(settings, status.members):
            yield Finding("warning", "voters", problem.message, problem.hint)
        for problem in in_sync_problems(settings, supervisors):
            yield Finding("warning", "in sync", problem.message, problem.hint)
    elif error:
        yield Finding("warning", "lease", error, "Run this command as the user that runs litefs_run, or as root.")
    elif is_supervised:
        yield Finding(
            "error",
            "lease",
            "The lease process of this node does not respond.",
            "litefs_run restarts it if it exits. Its output contains the reason.",
        )
    for transactions in unreplicated.find(settings.data_path):
        yield Finding(
            "warning",
            "unreplicated",
            f"Only this node has {transactions}.",
            "manage.py litefs_status shows where they are saved.",
        )


def _check_synchronous_mode(this: str, supervisors: Mapping[str, Mapping[str, Any]]) -> Iterator[Finding]:
    """Compare the values with which litefs_run was started. Witnesses report none."""
    modes = {name: mode for name, answer in supervisors.items() if (mode := answer.get("synchronous_mode"))}
    for name, mode in modes.items():
        if mode != modes.get(this, mode):
            yield Finding(
                "warning",
                "settings",
                f'LITEFS["SYNCHRONOUS_MODE"] is {mode} on {name}, but {modes[this]} on {this}. '
                "Set the same value on all nodes.",
                _RESTART_HINT,
            )


def _check_port(settings: LiteFSSettings, *, is_supervised: bool) -> Finding:
    this = settings.cluster.this_node
    address = f"{settings.relay_host}, port {this.relay_port} (RELAY_PORT)"
    problem = bind_problem(settings.relay_host, this.relay_port)
    is_in_use = problem is not None and problem.errno == errno.EADDRINUSE
    if is_in_use and is_supervised:
        return Finding("ok", "port", f"the lease process listens on {address}")
    if problem is None and is_supervised:
        return Finding(
            "error",
            "port",
            f"No process listens on {address}, but the other nodes connect to it.",
            "If you have changed the settings, restart litefs_run.",
        )
    if problem is None:
        return Finding("ok", "port", f"{address} is free")
    if is_in_use:
        return Finding(
            "error", "port", f"Another process uses {address}.", 'Stop it, or set another "RELAY_PORT" for this node.'
        )
    return Finding(
        "error",
        "port",
        f"Cannot listen on {address}: {problem.strerror}.",
        'Set "ADDRESS" to an address of this machine, or LITEFS["BIND_ADDRESS"] to \'0.0.0.0\'.',
    )


def _check_leader(status: LeaseStatus) -> Finding:
    if status.leader is None:
        return Finding(
            "error",
            "lease",
            f"No Raft leader (term {status.term}), so no node can be primary. {status.vote_status}",
            "A majority of nodes must be up and connected to each other on RELAY_PORT.",
        )
    holder = status.holder or "no node"
    message = f"{holder} holds the lease, {status.leader} is the Raft leader (term {status.term})."
    return Finding("ok", "lease", message if status.votes else f"{message} {status.vote_status}")


def _check_voters(this: str, status: LeaseStatus) -> Iterator[Finding]:
    members = status.members
    unreachable = [name for name in members if name != this and name not in status.reachable]
    if unreachable:
        tolerated = (len(members) - 1) // 2
        yield Finding(
            "warning" if len(unreachable) <= tolerated else "error",
            "voters",
            f"Not connected to {', '.join(unreachable)}. Of {len(members)} nodes, {tolerated} may be down.",
            "Check that litefs_run is running there with the same SECRET, and that RELAY_PORT is open.",
        )
    elif len(members) > 1:
        yield Finding("ok", "voters", f"connected to all {len(members)} nodes")
