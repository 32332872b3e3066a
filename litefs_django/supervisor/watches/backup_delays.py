"""Counts for how long the backup has been behind, on each node (backup/DESIGN.md, "Delays")."""

import json
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from litefs_django.backup.delays import Delays, longest
from litefs_django.backup.status_file import BackupStatus, parse, read_json
from litefs_django.conf.validators import database_name_problem
from litefs_django.health.supervisor_status import SupervisorStatus, ask_status
from litefs_django.litefs.transaction_files import all_ltx_files
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.json_records import from_json

_NAME = "backup-delays.json"
_VERSION = 1
_NORMAL_DELAY = 4.0  # seconds that are not counted, so that a healthy node writes no file
_MEMORY = 600.0  # seconds after which a replica that cannot ask its primary forgets its counts
_TIMEOUT = 2.0  # seconds


class BackupDelayWatch(Watch):
    """Keeps `delays` for the databases that have one."""

    name = "backup-delays"
    interval = 5.0

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._checked_at = time.monotonic()
        self._unknown_for = 0.0
        self._saved = _read(config.data_path / _NAME)
        self.delays = self._saved

    def check(self) -> None:
        primary = self._ask_primary()
        now = time.monotonic()
        # The machine may have been paused.
        elapsed = min(now - self._checked_at, 2 * self.interval)
        self._checked_at = now
        if primary is None:
            return
        if primary.role == "primary":
            self._unknown_for = 0.0
            with suppress(OSError):  # another watch reports the disk
                self.delays = self._count(primary, elapsed)
        else:
            self._unknown_for += elapsed
            if self._unknown_for > _MEMORY:
                self.delays = {}
        if self.delays != self._saved:
            self._save()

    def _ask_primary(self) -> SupervisorStatus | None:
        """Return the primary's status, with an `error` if it does not answer, or None while there is no primary."""
        config = self._config
        mount = self._litefs.mount_report
        if mount.is_primary:
            return SupervisorStatus(role="primary", backup=read_json(config.run_path))
        if mount.primary is None or mount.primary not in config.others:
            return None
        return ask_status(config.peers, mount.primary, _TIMEOUT)

    def _count(self, primary: SupervisorStatus, elapsed: float) -> dict[str, Delays]:
        statuses = parse(primary.backup or {})
        counts = {}
        for name, files in all_ltx_files(self._config.data_path).items():
            status = statuses.get(name, BackupStatus())
            if database_name_problem(name) or (status.stored is None and not files.last):
                continue
            own = self.delays.get(name, Delays()).after(elapsed, status)
            delays = longest([own, primary.backup_delays.get(name)]).limited_by(status, primary.time or time.time())
            if delays.behind > _NORMAL_DELAY or delays.failing or delays.untested:
                counts[name] = delays
        return counts

    def _save(self) -> None:
        content = {"version": _VERSION, "databases": {name: asdict(delays) for name, delays in self.delays.items()}}
        try:
            write_atomically(self._config.data_path / _NAME, json.dumps(content))
        except OSError:
            # With a full disk, the counts last until the next restart.
            return
        self._saved = self.delays


def _read(path: Path) -> Mapping[str, Delays]:
    """Return the saved delays; none if the file is missing, damaged, or of another version."""
    try:
        content = json.loads(path.read_bytes())
        if content["version"] != _VERSION:
            return {}
        return {name: from_json(Delays, saved) for name, saved in content["databases"].items()}
    except OSError, ValueError, LookupError, TypeError:
        return {}
