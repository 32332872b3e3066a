"""The file in which a node's backup process reports the state of each database's backup."""

import json
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from litefs_django.system.atomic_file import AtomicFile
from litefs_django.system.json_records import from_json

NAME = "backup_status"

NOT_DELETED = "CannotDelete:"  # an id in an error, like those of S3
UPLOAD_CUT_OFF = "An upload was cut off. Its parts may remain in the bucket, where they are billed and not listed"
UPLOAD_FIX = "Give the bucket a lifecycle rule that aborts incomplete multipart uploads"
UNFINISHED_UPLOAD = f"{UPLOAD_CUT_OFF}. {UPLOAD_FIX}"

_UNFINISHED_DAYS = 7  # for which such an upload is reported
_REPLICA_INTERVAL = 10.0  # seconds between two writes while the node is a replica


@dataclass(frozen=True)
class BackupStatus:
    """Times are Unix times. The process leaves `error_since` to StatusFile.

    - `complete_at`: when the backup last had all transactions, or the node last was a replica
    - `stored`: the last TXID in the backup; None on a replica
    - `proved_at`: when the backup was last restored as a test; None on a replica
    - `error`: why transactions cannot be stored, or the test failed; otherwise ""
    - `error_since`: when the errors began; None without one
    - `needs_decision`: True if the error lasts until an admin acts
    - `unfinished_at`: when an upload was last cut off
    - `copying_since`: when the running attempt to store the backup's first snapshot began; None without one
    """

    complete_at: float | None = None
    stored: int | None = None
    proved_at: float | None = None
    error: str = ""
    error_since: float | None = None
    needs_decision: bool = False
    unfinished_at: float | None = None
    copying_since: float | None = None


def is_recent_upload(unfinished_at: float | None) -> bool:
    return unfinished_at is not None and time.time() < unfinished_at + _UNFINISHED_DAYS * 86400


class StatusFile:
    """The file RUN_PATH/backup_status, which only `write` changes. Thread-safe."""

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / NAME
        self._lock = threading.Lock()
        self._statuses = read(run_path)
        self._written: dict[str, BackupStatus] = {}

    def add(self, database: str) -> None:
        """Store that a database exists. If it is new, its backup is behind from now on."""
        with self._lock:
            self._statuses.setdefault(database, BackupStatus(time.time()))

    def set(self, database: str, status: BackupStatus) -> None:
        """Store the status of a database on the primary."""
        with self._lock:
            previous = self._statuses.get(database, BackupStatus())
            error_since = (previous.error_since or time.time()) if status.error else None
            complete_at = status.complete_at or previous.complete_at
            self._statuses[database] = replace(status, complete_at=complete_at, error_since=error_since)

    def set_replica(self, database: str) -> None:
        """Store that this node has nothing to store."""
        now = time.time()
        with self._lock:
            previous = self._statuses.get(database, BackupStatus())
            is_recent = 0 <= now - (previous.complete_at or 0.0) < _REPLICA_INTERVAL
            if not is_recent or previous != BackupStatus(previous.complete_at):
                self._statuses[database] = BackupStatus(now)

    def write(self) -> None:
        with self._lock:
            statuses = dict(self._statuses)
        if statuses == self._written:
            return
        content = json.dumps({name: vars(status) for name, status in statuses.items()})
        # If RUN_PATH is full, the status becomes old, which is reported like a backup that is behind.
        with suppress(OSError), AtomicFile(self._path) as part:
            part.path.write_text(content, "utf-8")
            part.path.rename(self._path)  # without a sync: the file is written every second, and short-lived
            self._written = statuses


def read_json(run_path: Path) -> dict[str, Any]:
    """Return the content of the file for `parse`; nothing if no backup process has run."""
    with suppress(OSError, ValueError):
        content = json.loads((run_path / NAME).read_text("utf-8"))
        return content if isinstance(content, dict) else {}
    return {}


def parse(content: Mapping[str, Mapping[str, Any]]) -> dict[str, BackupStatus]:
    """Return the status of each database by file name."""
    return {name: from_json(BackupStatus, values) for name, values in content.items()}


def read(run_path: Path) -> dict[str, BackupStatus]:
    """Return the status of each database on this node by file name; nothing if no backup process has run."""
    return parse(read_json(run_path))
