"""`manage.py litefs_status`: print the state of the cluster, as a table or as JSON."""

import json
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from django.core.management.base import CommandError, CommandParser

import litefs_django.management.unix_only  # noqa: F401
from litefs_django.cluster.replication import unreplicated
from litefs_django.conf.own_litefs import ONLY_THIS_NODE, is_own_litefs
from litefs_django.conf.required import require_settings
from litefs_django.health import interrupted_tasks
from litefs_django.health.backup import BackupReport, formatted_duration
from litefs_django.health.rules import join_by_cause
from litefs_django.health.status.cluster_results import ClusterStatus
from litefs_django.health.status.collecting import cluster_status
from litefs_django.health.status.json_format import as_dict
from litefs_django.health.status.results import Lease, NodeStatus
from litefs_django.management.base import LiteFSCommand
from litefs_django.system.formatting import format_size

_HEAD = ("NODE", "ROLE", "CANDIDATE", "LAG", "DATABASE", "POSITION")
_CLEAR_SCREEN = "\x1b[H\x1b[J"


class Command(LiteFSCommand):
    help = "Shows the nodes of the cluster as this node sees them. Exits with 1 if the cluster is not healthy."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--format", choices=["text", "json"], default="text", help="json prints one object per line."
        )
        parser.add_argument("--watch", action="store_true", help="Update every second until Ctrl-C.")
        parser.add_argument(
            "--dismiss",
            action="store_true",
            help="Remove this node's list of interrupted tasks. Without one, remove its unreplicated transactions.",
        )

    def handle(self, *, format: str, watch: bool, dismiss: bool, **options: object) -> None:
        settings = require_settings()
        self._is_own_litefs = is_own_litefs(settings)
        if dismiss:
            # Not both at once: whoever has checked the tasks may still need the transactions.
            if not self._dismiss_tasks(settings.data_path):
                self._dismiss(settings.data_path)
            return
        is_healthy = False
        try:
            while True:
                status = cluster_status(settings)
                is_healthy = status.is_healthy  # before the output, after which Ctrl-C can come at once
                self._show(status, format, watch)
                if not watch:
                    break
                time.sleep(1)
        except KeyboardInterrupt:
            self.stdout.write("")
        if not is_healthy:
            sys.exit(1)

    def _dismiss_tasks(self, data_path: Path) -> bool:
        """Return True if there were interrupted tasks."""
        try:
            tasks = interrupted_tasks.dismiss(data_path)
        except OSError as error:
            directory = data_path / interrupted_tasks.DIRECTORY
            raise CommandError(f"{directory} cannot be emptied: {error.strerror}.") from error
        for task in tasks:
            self.stdout.write(f"Dismissed: the interrupted task {task}")
        return bool(tasks)

    def _dismiss(self, data_path: Path) -> None:
        try:
            found = unreplicated.dismiss(data_path)
        except OSError as error:
            raise CommandError(f"{data_path / unreplicated.DIRECTORY} cannot be removed: {error.strerror}.") from error
        for removed in found:
            self.stdout.write(f"Removed: {removed}")
        if not found:
            self.stdout.write("There is nothing to dismiss.")

    def _show(self, status: ClusterStatus, format: str, watch: bool) -> None:
        if format == "json":
            text = json.dumps(as_dict(status))
        else:
            text = self._as_text(status)
            if watch and self.stdout.isatty():
                text = f"{_CLEAR_SCREEN}{time.strftime('%X')}\n{text}"
        self.stdout.write(text)
        self.stdout.flush()

    def _as_text(self, status: ClusterStatus) -> str:
        nodes = [node for node in status.nodes if node.role != "witness"]
        lines = list(_table([_HEAD, *(row for node in nodes for row in _rows(node, status.this))]))
        lines.append("")
        rows = list(_lease_rows(status.lease, status.this)) if status.lease else []
        if status.primary and len(status.nodes) > 1:
            rows += _in_sync_row(nodes)
        rows += [*_standby_row(status), *_role_rows(status), *map(_backup_row, status.backups), *_space_rows(status)]
        if rows:
            lines += [*_table(rows), ""]
        if any(node.role == "replica" and node.lag is not None for node in nodes):
            lines.append("LAG is the time since a replica last heard from its primary. Up to 1 s is normal.\n")
        if self._is_own_litefs:
            lines.append(f"{ONLY_THIS_NODE}\n")
        if status.is_healthy:
            lines.append(self.style.SUCCESS("Healthy."))
        else:
            lines.append(self.style.ERROR("Not healthy:"))
            lines.extend(f"- {problem.with_fix}" for problem in join_by_cause(status.problems))
        return "\n".join(lines)


def _lease_rows(lease: Lease, this: str) -> Iterator[tuple[str, str]]:
    yield "LEASE", f"{lease.holder or 'not held'}{_expiry(lease.expires_in)}"
    yield "TERM", f"{lease.term}, " + (f"leader {lease.leader}" if lease.leader else "no leader known")
    yield "VOTERS", ", ".join(_describe_voter(lease, name, this) for name in lease.voters)
    if not lease.votes:
        yield "VOTES", lease.vote_status


def _in_sync_row(nodes: Sequence[NodeStatus]) -> Iterator[tuple[str, str]]:
    in_sync = [node.name for node in nodes if node.is_in_sync]
    missing = [
        f"{node.name} since {node.out_of_sync_since:%Y-%m-%d %H:%M:%S} UTC" for node in nodes if node.out_of_sync_since
    ]
    if in_sync:
        yield "IN SYNC", ", ".join(in_sync) + (f" (not {', '.join(missing)})" if missing else "")


def _standby_row(status: ClusterStatus) -> Iterator[tuple[str, str]]:
    if status.standbys:
        verb = "has" if len(status.standbys) == 1 else "have"
        yield "STANDBY", f"{' and '.join(status.standbys)}, which {verb} every acknowledged write"
    elif status.alone_since:
        yield "STANDBY", f"none since {status.alone_since:%Y-%m-%d %H:%M:%S} UTC"


def _role_rows(status: ClusterStatus) -> Iterator[tuple[str, str]]:
    if len(status.nodes) <= 1:
        return
    nodes = [node for node in status.nodes if node.reason or node.distance is not None]
    for node in nodes:
        role = "standby" if node.name in status.standbys else node.role or "replica"
        distance = "" if node.distance is None else f", {node.distance * 1000:.1f} ms from the primary"
        reason = f": {node.reason}" if node.reason else ""
        wait = status.hands_over_in.get(node.name)
        takes_over = "" if wait is None else f" (takes over in {formatted_duration(wait)})"
        yield "ROLES" if node is nodes[0] else "", f"{node.name} {role}{distance}{reason}{takes_over}"


def _backup_row(backup: BackupReport) -> tuple[str, str]:
    if backup.is_left_out:
        return "BACKUP", f"{backup.database}: none"
    tested = "not tested yet"
    if backup.tested_at is not None:
        tested = f"last tested {formatted_duration(backup.untested_for)} ago"
    unfinished = ", an upload was cut off (see litefs_backups)" if backup.has_unfinished_upload else ""
    return "BACKUP", f"{backup.database}: {formatted_duration(backup.behind)} behind, {tested}{unfinished}"


def _space_rows(status: ClusterStatus) -> Iterator[tuple[str, str]]:
    for name, space in status.spaces.items():
        if space.is_worth_shrinking:
            free = f"{format_size(space.unused)} of {format_size(space.size)} are unused"
            fix = "`litefs_deploy shrink ALIAS` or litefs_shrink frees it"
            yield "SPACE", f"{name}: {free}. SQLite reuses this space. {fix}."


def _expiry(seconds: float | None) -> str:
    if seconds is None:
        return ""
    if seconds >= 0.1:
        return f", expires in {seconds:.1f} s unless renewed"
    return ", expired; no other node can take it before a Raft leader is elected"


def _describe_voter(lease: Lease, name: str, this: str) -> str:
    if name == this:
        return f"{name} (here)"
    is_reached = lease.voters[name]
    return name if is_reached else f"{name} (unreachable)"


def _rows(node: NodeStatus, this: str) -> Iterator[tuple[str, ...]]:
    """Yield one row per database, and one for a node without databases."""
    name = f"{node.name} (here)" if node.name == this else node.name
    if node.role is None:
        yield name, "no answer", "", "", "", ""
        return
    lag = "not connected" if node.lag is None else f"{node.lag:.3f} s"
    candidate = {True: "yes", False: "no", None: ""}[node.is_candidate]
    cells: tuple[str, ...] = (name, node.role, candidate, "" if node.is_primary else lag)
    databases = [(database, str(position)) for database, position in sorted(node.positions.items())]
    for database in databases or [("", "")]:
        yield cells + database
        cells = ("", "", "", "")  # only the first row names the node


def _table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
