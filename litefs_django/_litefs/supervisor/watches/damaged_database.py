"""Regular checks of the databases while LiteFS runs, and a switchover if the primary's copy is damaged."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from pathlib import Path

from litefs_django._litefs.databases.page_checksums import PageChecksums, read_transaction
from litefs_django._litefs.databases.positions import Position
from litefs_django._litefs.databases.transaction_files import LtxFiles
from litefs_django._litefs.errors import LiteFSApiError, SupervisorError
from litefs_django._litefs.supervisor.primary_change.coordinator import SwitchoverCoordinator
from litefs_django._litefs.supervisor.processes.database_repair import DatabaseRepair, reports_damage
from litefs_django._litefs.supervisor.supervisor_config import SupervisorConfig
from litefs_django._litefs.supervisor.watches.switchover_watch import SwitchoverWatch
from litefs_django._litefs.system.threads import Loop, call_for_each

_MIN_PAUSE = 10.0  # seconds between two checks of a database
# The pause as a multiple of the last check's processor time: normally, and after LiteFS has failed to send a snapshot.
_PAUSE_FACTOR, _URGENT_PAUSE_FACTOR = 500, 10
_ANSWER_TIMEOUT = 3.0
# A checkpoint or a rollback can make one comparison fail, so damage has to show this many times in a row.
_CONFIRMATIONS = 3
_PAUSE = 0.2  # seconds between them
_MAX_CHANGES = 64 << 20  # bytes of transactions during one comparison; Python decompresses them slowly


class Verdict(Enum):
    WHOLE = auto()
    DAMAGED = auto()
    UNKNOWN = auto()


def check(directory: Path, read_position: Callable[[], Position | None]) -> Verdict:
    """Compare the files in DATA_PATH/dbs/NAME with the checksum of a running LiteFS. Raise OSError.

    `read_position` returns LiteFS's position of the database; None if that is unknown.
    """
    for attempt in range(_CONFIRMATIONS):
        time.sleep(_PAUSE if attempt else 0)
        position = read_position()
        try:
            verdict = Verdict.UNKNOWN if position is None else _compare(directory, position)
        except ValueError:
            verdict = Verdict.DAMAGED
        except FileNotFoundError:  # LiteFS has deleted a transaction during the check
            verdict = Verdict.UNKNOWN
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            verdict = Verdict.DAMAGED
        if verdict is not Verdict.DAMAGED:
            return verdict
    return Verdict.DAMAGED


def _compare(directory: Path, position: Position) -> Verdict:
    start = read_transaction(directory, position.txid)
    if start is None or (start.txid, start.checksum) != (position.txid, int(position.checksum, 16)):
        # LiteFS keeps the last file. Only a snapshot from the primary replaces it, and then is the only one.
        files = LtxFiles(directory / "ltx")
        is_replaced = files.beginning(1) is not None and files.beginning(1) == files.ending(files.last)
        return Verdict.UNKNOWN if is_replaced or files.last > position.txid else Verdict.DAMAGED
    if _has_journal(directory):
        return Verdict.UNKNOWN
    pages = PageChecksums(directory, start)
    changes = pages.read()
    if _has_journal(directory) or sum(file.stat().st_size for file in changes) > _MAX_CHANGES:
        return Verdict.UNKNOWN
    for file in changes:
        pages.apply(file)
    if pages.matches:
        return Verdict.WHOLE
    return Verdict.DAMAGED if read_transaction(directory, position.txid) == start else Verdict.UNKNOWN


def _has_journal(directory: Path) -> bool:
    """Return True if the database file may contain pages that are not committed. That never happens in WAL mode."""
    try:
        with (directory / "journal").open("rb") as file:
            return any(file.read(8))
    except FileNotFoundError:
        return False


class DamageWatch:
    """Checks each database in a thread, and reports to the repair. LiteFS only checks them when it starts."""

    def __init__(self, config: SupervisorConfig, repair: DatabaseRepair, is_up: Callable[[], bool]) -> None:
        self._config = config
        self._repair = repair
        self._is_up = is_up
        self._client = config.peers.client(config.name, _ANSWER_TIMEOUT)
        self._checked: dict[str, tuple[float, float]] = {}  # end and processor time of each database's last check

    def start(self) -> None:
        Loop("damage-watch", self._check_all, 1.0).start()

    def _check_all(self) -> None:
        is_urgent = time.monotonic() < self._repair.snapshot_failed_at + _MIN_PAUSE
        for name in self._config.databases:
            ended, duration = self._checked.setdefault(name, (time.monotonic(), 0.0))
            pause = max(_MIN_PAUSE, duration * (_URGENT_PAUSE_FACTOR if is_urgent else _PAUSE_FACTOR))
            if self._is_up() and time.monotonic() >= ended + pause:
                self.check(name)

    def check(self, name: str) -> None:
        """Check a database now. Blocks."""
        starts, began = self._repair.starts, time.thread_time()
        try:
            verdict = check(self._config.data_path / "dbs" / name, partial(self._read_position, name))
        finally:
            self._checked[name] = time.monotonic(), time.thread_time() - began
        if verdict is not Verdict.UNKNOWN:
            self._repair.record_check(name, starts, is_damaged=verdict is Verdict.DAMAGED)

    def _read_position(self, name: str) -> Position | None:
        try:
            return self._client.positions().get(name)
        except LiteFSApiError:
            return None


class DamagedPrimaryWatch(SwitchoverWatch):
    """Hands the role of a damaged primary to a replica that has all its transactions."""

    name = "damaged-primary-watch"
    _has_switched_over = False  # since the damage was found

    def __init__(
        self,
        config: SupervisorConfig,
        switchovers: SwitchoverCoordinator,
        is_primary: Callable[[], bool],
        repair: DatabaseRepair,
    ) -> None:
        super().__init__(config, switchovers, is_primary)
        self._repair = repair

    def check(self) -> None:
        if not self._repair.is_damaged:
            self._logged.clear()
            self._has_switched_over = False
        elif self._is_primary() and not self._switchovers.is_stopping:
            self._has_switched_over |= self._switch_over("database damaged", self._whole_nodes)

    def _whole_nodes(self) -> list[str]:
        """Return the other nodes that report no damage. Raise SupervisorError if there are none.

        With Consul, supervisors cannot ask each other. There each node switches over only once, so that damaged nodes
        do not pass the role around.
        """
        others = self._config.others
        if not self._config.has_relay and self._has_switched_over:
            raise SupervisorError("All nodes may be damaged: this one became the primary again after a switchover.")
        answers = call_for_each(others, partial(reports_damage, self._config), _ANSWER_TIMEOUT)
        names = [name for name in others if answers.get(name) is False]
        if not names:
            raise SupervisorError("The other nodes are damaged, too, or do not answer.")
        return names
