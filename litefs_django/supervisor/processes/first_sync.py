"""Wait for the first synchronisation, and log the reason: LiteFS only logs that it cannot connect."""

import math
import os
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.raft.lease_status import LeaseStatus
from litefs_django.cluster.raft.raft_file import INCOMPLETE, RAFT_DIRECTORY
from litefs_django.litefs.transaction_files import ltx_files
from litefs_django.supervisor.other_primary import is_primary_in_sight
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.paths import exists

_INTERVAL = 1.0  # seconds between two requests, and their timeout
_MEGABYTE = 1e6
_NO_PRIMARY = "a primary"
# Seconds for a primary to appear. After that, this node serves reads from its own copy.
_PRIMARY_TIMEOUT = 10.0


def wait_until_synced(config: SupervisorConfig, litefs: LiteFSProcess) -> Generator[str, None, bool]:
    """Yield the status until LiteFS is mounted and in sync. Return False to serve reads without a primary."""
    start = time.monotonic()
    shown = ""
    copied = ""
    progress = _SyncProgress(config, litefs).start()
    progress.wake()
    try:
        while True:
            report = litefs.mount_report
            if report.is_synced:
                return True
            missing = progress.missing if report.is_up else f"LiteFS to mount {config.mount_path}"
            if litefs.repair.is_damaged:
                missing = "an undamaged copy of the databases"
            elapsed = format_elapsed(time.monotonic() - start)
            # Each new status adds a line to the log, so update the copied size only when the shown time changes.
            if elapsed != shown:
                shown = elapsed
                copied = progress.copied
            yield f"waiting for {missing}{copied} {elapsed}"
            can_serve = report.is_up and not litefs.repair.is_damaged
            if can_serve and time.monotonic() > progress.alone_since + _PRIMARY_TIMEOUT:
                return False
    finally:
        progress.stop()


class _SyncProgress(Watch):
    """Asks the other nodes, in a thread, what this replica is waiting for.

    `missing` is the latest result. `copied` is how much LiteFS has copied of the databases, like ", 34 MB received".
    `alone_since` is the time since which this node has had a complete copy, and no primary has been in sight.
    """

    name = "sync-progress"
    interval = _INTERVAL

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess) -> None:
        self.missing = _NO_PRIMARY
        self.copied = ""
        self.alone_since = math.inf
        self._config = config
        self._litefs = litefs
        self._initial_size: int | None = None

    def check(self) -> None:
        databases = self._config.data_path / "dbs"
        size = sum(file.st_size for file in stat_files(databases, "*/database"))
        if self._initial_size is None:
            self._initial_size = size
        # LiteFS receives a database as a temporary LTX file, which is compressed, and then writes it.
        received = sum(file.st_size for file in stat_files(databases, "*/ltx/*.tmp"))
        written = size - self._initial_size
        if received >= _MEGABYTE:
            self.copied = f", {received / _MEGABYTE:,.0f} MB received"
        elif written >= _MEGABYTE:
            self.copied = f", {written / _MEGABYTE:,.0f} MB written"
        status = self._litefs.lease_status()
        self.missing = self._describe_missing(status)
        # A node that the others refuse may have the data of another cluster.
        is_refused = status is not None and bool(status.refused)
        has_holder = status is not None and bool(status.left)
        # No other node takes the role of a fixed primary, which only waits for its replicas, or has old data.
        is_fixed = self._config.primary == self._config.name
        if is_refused or has_holder or is_fixed or not self._has_complete_copy() or is_primary_in_sight(self._config):
            self.alone_since = math.inf
        else:
            self.alone_since = min(self.alone_since, time.monotonic())

    def _describe_missing(self, status: LeaseStatus | None) -> str:
        primary = self._config.primary or self._litefs.mount_report.primary
        if not primary and status is not None and status.left:
            primary = status.holder
        if primary and primary != self._config.name:
            return self._describe_primary(primary)
        # Skip the nodes with PRIORITY 0: asking them all would keep a large cluster busy with TLS handshakes.
        others = [name for name in self._config.others if status is None or status.layout.priority(name)]
        return describe_no_primary(self._config.peers, others, status.refused if status else {})

    def _describe_primary(self, primary: str) -> str:
        """Return the name of the primary, and why this node cannot sync with it."""
        name = f"{primary}, the {'primary' if self._config.is_elected else 'PRIMARY'}"
        try:
            info = self._config.peers.client(primary, _INTERVAL).info()
        except KeyError:
            return f'{name}: not in LITEFS["NODES"]'
        except LiteFSApiError as error:
            return f"{name}: {str(error).rstrip('.')}"
        if info.is_primary:
            return f"the first synchronisation with {name}"
        return f"{name}: it is a replica of {info.primary or 'no node'}"

    def _has_complete_copy(self) -> bool:
        data_path = self._config.data_path
        if exists(data_path / RAFT_DIRECTORY / INCOMPLETE):
            return False
        # LiteFS stores a copy of a database as one file, and applies that before it mounts.
        return all(ltx_files(data_path, name).last for name in self._config.databases)


def describe_no_primary(peers: Peers, others: Iterable[str], refused: Mapping[str, str]) -> str:
    """Return "a primary", with the settings that differ and the errors of the nodes that do not answer.

    `refused` contains the reason for each node that the lease process refuses.
    """
    errors = [problem.rstrip(".") for problem in refused.values()]
    for name in others:
        if name in refused:
            continue
        try:
            peers.client(name, _INTERVAL).info()
        except LiteFSApiError as error:
            errors.append(f"{name}: {str(error).rstrip('.')}")
    return f"{_NO_PRIMARY} ({'; '.join(errors)})" if errors else _NO_PRIMARY


def stat_files(directory: Path, *patterns: str) -> Iterator[os.stat_result]:
    """Yield the status of each file that matches one of these patterns."""
    for pattern in patterns:
        for file in directory.glob(pattern):
            with suppress(FileNotFoundError):  # LiteFS has renamed it
                yield file.stat()


def format_elapsed(seconds: float) -> str:
    """Return '(3 s)'. Above 5 s it changes only every 10 s, to keep the log short."""
    shown = int(seconds)
    if shown > 5:
        shown = max(5, shown // 10 * 10)
    return f"({shown} s)"
