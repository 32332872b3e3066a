"""The response of /litefs/metrics: metrics of this node, of the application's processes, and of LiteFS."""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path

from prometheus_client import REGISTRY, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.mmap_dict import MmapedDict
from prometheus_client.multiprocess import MultiProcessCollector, mark_process_dead
from prometheus_client.registry import Collector

from litefs_django import node
from litefs_django.cluster.peers.peers import local_litefs_url
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.health.backup import backup_reports
from litefs_django.health.facts import Facts, gather_facts
from litefs_django.health.in_sync import find_standbys, out_of_sync_times
from litefs_django.health.judge import find_problems
from litefs_django.health.status.results import NodeStatus
from litefs_django.health.status.roles import distances, role_reasons
from litefs_django.litefs.api import LiteFSClient
from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.errors import LiteFSError
from litefs_django.system.file_lock import FileLock
from litefs_django.system.paths import exists
from litefs_django.system.threads import run_in_thread

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_LOCK_TIMEOUT = 1.5  # seconds
_API_TIMEOUT = 1.0
# LiteFS also exports metrics of Go and its process, with the names of this process's.
_LITEFS_METRIC = re.compile(rb"^(?:# (?:HELP|TYPE) )?litefs_.*\n", re.MULTILINE)

# Files whose values can be added up. Those of gauges cannot.
_FILE = re.compile(r"(counter|histogram|summary)_([0-9]+)\.db")


def render(settings: LiteFSSettings) -> bytes:
    """Return all metrics, in Prometheus' text format. LiteFS and other nodes have a second to answer."""
    status = run_in_thread(node.status)
    answer = run_in_thread(LiteFSClient(local_litefs_url(settings), _API_TIMEOUT).metrics)
    facts = gather_facts(settings, _API_TIMEOUT)
    # Without an answer of LiteFS, the other metrics are still served.
    found = None
    litefs = b""
    with suppress(LiteFSError, TimeoutError):
        found = status.result(_API_TIMEOUT)
    with suppress(LiteFSError, TimeoutError):
        litefs = b"".join(_LITEFS_METRIC.findall(answer.result(_API_TIMEOUT)))
    collector = NodeCollector(found or NodeStatus(name=settings.cluster.this_name, error="No answer."), facts)
    return _render_processes(settings) + generate_latest(collector) + litefs


class NodeCollector(Collector):
    """Metrics of this node, and the problems of the cluster. Unknown values are omitted."""

    def __init__(self, status: NodeStatus, facts: Facts) -> None:
        self._settings = facts.settings
        self._status = status
        self._facts = facts
        self._aliases = {database.name: database.alias for database in facts.settings.databases}

    def collect(self) -> Iterator[Metric]:
        status = self._status
        supervisor = self._facts.own
        yield _gauge("up", "1 if LiteFS responds on this node.", not status.error)
        yield _gauge("is_primary", "1 if this node is the primary.", status.is_primary)
        yield _gauge("lag_seconds", "Time since the last message from the primary.", status.lag)
        txids = {self._aliases[name]: position.txid for name, position in status.positions.items()}
        yield _gauges("position", "Number of the last transaction (TXID) of each database.", "alias", txids)
        yield _gauge("free_disk_bytes", "Free space for LITEFS[DATA_PATH].", status.free_space)
        text = "Minimum difference between another node's clock and this node's, negative if the other one is behind."
        clocks = {name: _nearest_to_zero(least, most) for name, (least, most) in self._facts.clocks.items()}
        yield _gauges("clock_offset_seconds", text, "node", clocks)
        yield from self._collect_problems()
        yield from self._collect_in_sync()
        yield from self._collect_roles()
        yield _gauge("uptime_seconds", "Time since litefs_run started.", supervisor.uptime)
        yield _counter("restarts", "Restarts of LiteFS since litefs_run started.", supervisor.restarts)
        grants = supervisor.lease.state.grants if supervisor.lease else None
        elections = supervisor.primary_changes if self._settings.has_fixed_primary else grants
        yield _counter("elections", "Elections. A fixed primary has none.", elections)
        yield _counter(
            "without_primary_seconds",
            "Time without a primary. A replica counts it from 2 s after the last message from the primary.",
            supervisor.seconds_without_primary,
        )
        yield from self._collect_backup()

    def _collect_backup(self) -> Iterator[Metric]:
        own = [report for report in backup_reports(self._facts) if report.node == self._status.name]
        reports = {self._aliases.get(report.database, report.database): report for report in own}
        behind = {alias: report.behind for alias, report in reports.items()}
        yield _gauges("backup_behind_seconds", "Time since the backup last had all transactions.", "alias", behind)
        tested = {alias: report.untested_for for alias, report in reports.items()}
        yield _gauges("backup_untested_seconds", "Time since the backup was last restored as a test.", "alias", tested)
        failing = {alias: report.failing_for for alias, report in reports.items()}
        yield _gauges("backup_failing_seconds", "Time since the backup or its test began to fail.", "alias", failing)

    def _collect_problems(self) -> Iterator[Metric]:
        problems = find_problems(self._facts)
        yield _gauge("healthy", "1 if this node finds no problem in the cluster.", not problems)
        family = GaugeMetricFamily("litefs_django_problem", "1 for each problem of the cluster.", labels=["id", "node"])
        for labels in sorted({(problem.id, problem.node) for problem in problems}):
            family.add_metric(labels, 1)
        yield family

    def _collect_in_sync(self) -> Iterator[Metric]:
        in_sync = {name: since is None for name, since in out_of_sync_times(self._facts).items()}
        yield _gauges("in_sync", "1 if the node is in sync.", "node", in_sync)
        is_standby = {}
        if self._settings.synchronous_mode and self._status.is_primary:
            standbys = find_standbys(self._facts)
            is_standby = {other.name: other.name in standbys for other in self._settings.cluster.others}
        yield _gauges("standby", "1 if the node receives each write before it is acknowledged.", "node", is_standby)

    def _collect_roles(self) -> Iterator[Metric]:
        yield _gauges("distance_seconds", "Time of a round trip to another node.", "node", distances(self._facts.own))
        text = "On the primary, 1 for the reason why a node has its role."
        family = GaugeMetricFamily("litefs_django_role_reason", text, labels=["node", "reason"])
        reasons = role_reasons(self._facts.own, is_fixed=self._settings.has_fixed_primary)
        for member in self._settings.cluster.data_nodes:
            if member.name in reasons:
                family.add_metric([member.name, reasons[member.name].name.lower()], 1)
        yield family


def _nearest_to_zero(least: float, most: float) -> float:
    """Return the number between `least` and `most` that is nearest to zero."""
    return max(least, 0.0) + min(most, 0.0)


def _gauges(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"litefs_django_{name}", text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _gauge(name: str, text: str, value: float | None) -> Metric:
    return GaugeMetricFamily(f"litefs_django_{name}", text, value)


def _counter(name: str, text: str, value: float | None) -> Metric:
    return CounterMetricFamily(f"litefs_django_{name}", text, value)


def _render_processes(settings: LiteFSSettings) -> bytes:
    """Return the metrics of all processes of the server, or of this one if it runs without litefs_run.

    Return b"" if another request reads them for too long. In multiprocess mode, prometheus_client keeps a file per
    process and type.
    """
    directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
    if directory is None:
        return generate_latest(REGISTRY)
    collector = MultiProcessCollector(None)  # type: ignore[no-untyped-call]
    if Path(directory) != settings.metrics_path:
        return generate_latest(collector)
    with closing(FileLock(settings.metrics_path / "lock")) as lock:
        if not lock.acquire(_LOCK_TIMEOUT):
            return b""
        with suppress(OSError):  # the disk is full: the files remain
            _merge_ended(settings.metrics_path)
        return generate_latest(collector)


def _merge_ended(directory: Path) -> None:
    """Move the values of processes that have ended to one file per type. Raise OSError if the disk is full."""
    ended = defaultdict(list)
    for path in directory.iterdir():
        match = _FILE.fullmatch(path.name)
        # Only the owner can remove a file from this directory.
        if match and path.stat().st_uid == os.geteuid() and _has_ended(int(match[2])):
            mark_process_dead(match[2])  # type: ignore[no-untyped-call]  # removes files of gauges
            ended[match[1]].append(path)
    for kind, paths in ended.items():
        merged = directory / f"{kind}_ended.db"
        _add_up([*paths, merged] if exists(merged) else paths, merged)
        for path in paths:
            path.unlink()


def _add_up(paths: list[Path], merged: Path) -> None:
    """Write the sum of each value in these files to `merged`."""
    values: dict[str, float] = defaultdict(float)
    for path in paths:
        for key, value, *_ in MmapedDict.read_all_values_from_file(path):  # type: ignore[no-untyped-call]
            values[key] += value
    with AtomicFile(merged) as part:
        # Reserve the space: MmapedDict writes to a mapped file, which kills the process if the disk is full. The file
        # has a header of 8 bytes, and at most 28 bytes besides each key.
        part.path.write_bytes(bytes(8 + sum(len(key.encode()) + 28 for key in values)))
        file = MmapedDict(part.path)  # type: ignore[no-untyped-call]
        for key, value in values.items():
            file.write_value(key, value, 0.0)  # type: ignore[no-untyped-call]
        file.close()  # type: ignore[no-untyped-call]
        part.put(merged)


def _has_ended(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
