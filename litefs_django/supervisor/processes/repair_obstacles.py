"""The reasons why a damaged database cannot be replaced now. An *obstacle* is such a reason with its fix, as text."""

import math
import time
from collections import deque
from functools import partial
from pathlib import Path

from litefs_django.conf.directories import free_space, read_cluster_id
from litefs_django.health.supervisor_status import ask_status
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.system.threads import call_for_each

# Seconds.
_ANSWER_TIMEOUT = 1.0
_PERIOD = 3600.0

_MAX_ATTEMPTS = 10  # restarts of LiteFS and new copies within _PERIOD

_RESTORE = "Restore the database. 'A database is damaged' in the documentation has the steps."
_FIXED_PRIMARY = (
    'This node is the fixed primary. Set LITEFS["PRIMARY"] to a replica that is not behind: "manage.py litefs_promote '
    'NODE" lists the steps. This node then copies the database from there.'
)


class ObstacleFinder:
    """Finds the obstacle of each step. `damaged` is the directory of the old copies. The methods may block."""

    def __init__(self, config: SupervisorConfig, damaged: Path) -> None:
        self._config = config
        self._damaged = damaged
        self._attempts: deque[float] = deque(maxlen=_MAX_ATTEMPTS)

    def record_attempt(self) -> None:
        self._attempts.append(time.monotonic())

    def for_primary(self) -> str:
        """Return the obstacle of a node that is still the primary, and so has no node to copy from."""
        return self._find_in_settings() or (
            "No other node has taken over the primary role. "
            f"Start a node that has an undamaged copy. If there is none: {_RESTORE}"
        )

    def for_copying(self) -> str | None:
        """Return the obstacle if no primary can send undamaged databases."""
        config = self._config
        if obstacle := self._find_in_settings():
            return obstacle
        answers = call_for_each(config.others, partial(_is_undamaged_primary, config), 3 * _ANSWER_TIMEOUT)
        if not any(answers.values()):
            return (
                "There is no primary with an undamaged copy. "
                f"Start the other nodes, and run litefs_status there. If none can be the primary: {_RESTORE}"
            )
        return None

    def for_replacing(self, name: str) -> str | None:
        """Return the obstacle if this database has to stay. A damaged copy is better than none."""
        if obstacle := self.for_copying():
            return obstacle
        if missing := self._missing_space(name):
            megabytes = math.ceil(missing / 1e6)
            return f"There is no space for a new copy. Free {megabytes:,} MB in {self._config.data_path}."
        # A faulty machine would damage each new copy, too.
        if len(self._attempts) == _MAX_ATTEMPTS and time.monotonic() < self._attempts[0] + _PERIOD:
            return (
                "The database was damaged too often within an hour. "
                "Check the disk and the memory, and which programs write to DATA_PATH. Then restart litefs_run."
            )
        return None

    def _missing_space(self, name: str) -> int:
        """Return the bytes that are missing for a new copy. LiteFS writes it twice: as a transaction, and as a file."""
        databases = self._config.data_path / "dbs"
        free = free_space(databases)
        needed = 2 * _size(databases / name / "database") - _size(self._damaged / name / "database")
        return 0 if free is None else max(0, needed - free)

    def _find_in_settings(self) -> str | None:
        """Return the obstacle if no other node can ever be the primary."""
        if not self._config.others:
            return f"No other node has a copy. {_RESTORE}"
        return _FIXED_PRIMARY if self._config.primary == self._config.name else None


def _is_undamaged_primary(config: SupervisorConfig, name: str) -> bool:
    info = config.peers.find_info(name, _ANSWER_TIMEOUT)
    if info is None or not info.is_primary:
        return False
    # LiteFS does not follow the primary of another cluster.
    if read_cluster_id(config.data_path) not in (None, "", info.cluster_id):
        return False
    status = ask_status(config.peers, name, 2 * _ANSWER_TIMEOUT)
    return not status.error and not status.damaged


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0
