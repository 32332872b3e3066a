"""The response of /litefs/metrics: metrics of this node, of the application's processes, and of LiteFS."""

from __future__ import annotations

import errno
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from prometheus_client import REGISTRY, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.mmap_dict import MmapedDict
from prometheus_client.multiprocess import MultiProcessCollector, mark_process_dead
from prometheus_client.registry import Collector

from litefs_django import node
from litefs_django._litefs.config.generate import ConfigGenerator
from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django._litefs.diagnosis.backup_report import BackupReport, backup_reports
from litefs_django._litefs.diagnosis.in_sync_report import find_standbys, out_of_sync_times
from litefs_django._litefs.diagnosis.results import NodeStatus
from litefs_django._litefs.diagnosis.role_report import distances, role_reasons
from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.peers.clocks import clock_offsets
from litefs_django._litefs.peers.control import ask
from litefs_django._litefs.peers.litefs_api import LiteFSClient
from litefs_django._litefs.peers.peers import peers_from_settings
from litefs_django._litefs.raft.lease_status import LeaseStatus
from litefs_django._litefs.system.atomic_file import AtomicFile
from litefs_django._litefs.system.file_lock import FileLock
from litefs_django._litefs.system.paths import exists
from litefs_django._litefs.system.threads import call_for_each

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

# Seconds. The supervisor itself waits up to a second for LiteFS.
_TIMEOUT = 1.5
_API_TIMEOUT = 1.0
# LiteFS also exports metrics of Go and its process, with the names of this process's.
_LITEFS_METRIC = re.compile(rb"^(?:# (?:HELP|TYPE) )?litefs_.*\n", re.MULTILINE)

_BACKUP_METRICS: tuple[tuple[str, str, Callable[[BackupReport], float]], ...] = (
    ("behind_seconds", "Time since the backup last had all transactions.", lambda report: report.behind),
    ("untested_seconds", "Time since the backup was last restored as a test.", lambda report: report.untested_for),
    ("failing_seconds", "Time since the backup or its test began to fail.", lambda report: report.failing_for),
)

# Files whose values can be added up. Those of gauges cannot.
_FILE = re.compile(r"(counter|histogram|summary)_([0-9]+)\.db")


def render(settings: LiteFSSettings) -> bytes:
    """Return all metrics, in Prometheus' text format, except those that take longer than 1.5 seconds."""
    sources: dict[str, Callable[[], Any]] = {
        "status": node.status,
        "supervisor": partial(ask, settings.run_path, "status", timeout=_TIMEOUT),
        "litefs": LiteFSClient(ConfigGenerator(settings).local_url, _API_TIMEOUT).metrics,
        "clocks": partial(_clock_offsets, settings),
    }

    def read(name: str) -> Any:
        try:
            return sources[name]()
        except LiteFSError:
            return None

    found = call_for_each(sources, read, _TIMEOUT)
    status = found.get("status") or NodeStatus(name=settings.cluster.this_name, error="No answer.")
    supervisor = found.get("supervisor") or {}
    collector = NodeCollector(settings, status, supervisor, found.get("clocks") or {})
    litefs = b"".join(_LITEFS_METRIC.findall(found.get("litefs") or b""))
    return _render_processes(settings) + generate_latest(collector) + litefs


class NodeCollector(Collector):
    """Metrics of this node. Unknown values are omitted.

    `supervisor` is the supervisor's response to "status". `clocks` maps nodes to clock offsets in seconds.
    """

    def __init__(
        self,
        settings: LiteFSSettings,
        status: NodeStatus,
        supervisor: Mapping[str, Any],
        clocks: Mapping[str, float],
    ) -> None:
        self._settings = settings
        self._status = status
        self._supervisor = supervisor
        self._clocks = clocks
        self._aliases = {database.name: database.alias for database in settings.databases}

    def collect(self) -> Iterator[Metric]:
        status, supervisor = self._status, self._supervisor
        yield _gauge("up", "1 if LiteFS responds on this node.", not status.error)
        yield _gauge("is_primary", "1 if this node is the primary.", status.is_primary)
        yield _gauge("lag_seconds", "Time since the last message from the primary.", status.lag)
        txids = {self._aliases[name]: position.txid for name, position in status.positions.items()}
        yield _gauges("position", "Number of the last transaction (TXID) of each database.", "alias", txids)
        yield _gauge("free_disk_bytes", "Free space for LITEFS[DATA_PATH].", status.free_space)
        text = "Minimum difference between another node's clock and this node's, negative if the other one is behind."
        yield _gauges("clock_offset_seconds", text, "node", self._clocks)
        yield from self._collect_in_sync()
        yield from self._collect_roles()
        yield _gauge("uptime_seconds", "Time since litefs_run started.", supervisor.get("uptime"))
        yield _counter("restarts", "Restarts of LiteFS since litefs_run started.", supervisor.get("restarts"))
        yield _counter("elections", "Elections with Raft, otherwise changes of the primary.", _elections(supervisor))
        yield _counter(
            "without_primary_seconds",
            "Time without a primary. A replica counts it from 2 s after the last message from the primary.",
            supervisor.get("seconds_without_primary"),
        )
        reports = {self._aliases[report.database]: report for report in backup_reports(self._settings, supervisor)}
        for name, text, value in _BACKUP_METRICS:
            yield _gauges(f"backup_{name}", text, "alias", {alias: value(each) for alias, each in reports.items()})

    def _collect_in_sync(self) -> Iterator[Metric]:
        supervisors = {self._settings.cluster.this_name: self._supervisor}
        in_sync = {name: since is None for name, since in out_of_sync_times(self._settings, supervisors).items()}
        yield _gauges("in_sync", "1 if the node is in sync.", "node", in_sync)
        is_standby = {}
        if self._settings.synchronous_mode and self._status.is_primary:
            standbys = find_standbys(self._settings, supervisors)
            is_standby = {other.name: other.name in standbys for other in self._settings.cluster.others}
        yield _gauges("standby", "1 if the node receives each write before it is acknowledged.", "node", is_standby)

    def _collect_roles(self) -> Iterator[Metric]:
        yield _gauges("distance_seconds", "Time of a round trip to another node.", "node", distances(self._supervisor))
        text = "On the primary, 1 for the reason why a node has its role."
        family = GaugeMetricFamily("litefs_django_role_reason", text, labels=["node", "reason"])
        reasons = role_reasons(self._supervisor)
        for each in self._settings.cluster.data_nodes:
            if each.name in reasons:
                family.add_metric([each.name, reasons[each.name].name.lower()], 1)
        yield family


def _gauges(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"litefs_django_{name}", text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _gauge(name: str, text: str, value: float | None) -> Metric:
    return GaugeMetricFamily(f"litefs_django_{name}", text, value)


def _counter(name: str, text: str, value: float | None) -> Metric:
    return CounterMetricFamily(f"litefs_django_{name}", text, value)


def _elections(supervisor: Mapping[str, Any]) -> int | None:
    if supervisor.get("lease") is None:
        return supervisor.get("primary_changes")
    lease = LeaseStatus.read(supervisor["lease"])
    return lease.state.grants if lease else None


def _clock_offsets(settings: LiteFSSettings) -> dict[str, float]:
    """Return the minimum clock difference to each other node in seconds, negative if its clock is behind."""
    names = [node.name for node in settings.cluster.others]
    found = clock_offsets(peers_from_settings(settings), names, _API_TIMEOUT)
    return {name: max(least, 0.0) + min(most, 0.0) for name, (least, most) in found.items()}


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
        if not lock.acquire(_TIMEOUT):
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
        return error.errno == errno.ESRCH
    return False
