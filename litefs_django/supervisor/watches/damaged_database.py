"""Regular checks of the databases while LiteFS runs. LiteFS itself checks them only when it starts."""

import errno
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from pathlib import Path

from litefs_django.litefs.page_checksums import PageChecksums, read_transaction
from litefs_django.litefs.positions import Position
from litefs_django.litefs.transaction_files import LtxFiles
from litefs_django.supervisor.processes.litefs_process import LiteFSProcess
from litefs_django.supervisor.supervisor_config import SupervisorConfig
from litefs_django.supervisor.watch import Watch

_MIN_PAUSE = 10.0  # seconds between two checks of a database
# The pause as a multiple of the last check's processor time: normally, and after LiteFS has failed to send a snapshot.
_PAUSE_FACTOR = 500
_URGENT_PAUSE_FACTOR = 10
_ANSWER_TIMEOUT = 3.0
# A checkpoint or a rollback can make one comparison fail, so damage has to show this many times in a row.
_CONFIRMATIONS = 3
_PAUSE = 0.2  # seconds between them
_MAX_CHANGES = 64 << 20  # bytes of transactions during one comparison; their checksums take long in Python


class Verdict(Enum):
    WHOLE = auto()
    DAMAGED = auto()
    UNKNOWN = auto()


def check(directory: Path, read_position: Callable[[], Position | None]) -> Verdict:
    """Compare the files in DATA_PATH/dbs/NAME with the checksum of a running LiteFS. Raise OSError.

    `read_position` returns LiteFS's position of the database; None if that is unknown.
    """
    for attempt in range(_CONFIRMATIONS):
        if attempt > 0:
            time.sleep(_PAUSE)
        position = read_position()
        try:
            verdict = Verdict.UNKNOWN if position is None else _compare(directory, position)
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
    """Compare once. Return UNKNOWN if LiteFS has changed the files in a way that the comparison cannot follow."""
    start = read_transaction(directory, position.txid)
    if start is None or (start.last, start.after) != (position.txid, int(position.checksum, 16)):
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


class DamageWatch(Watch):
    """Checks each database, and reports the results to `DatabaseRepair`."""

    name = "damage-watch"

    def __init__(self, config: SupervisorConfig, litefs: LiteFSProcess) -> None:
        self._config = config
        self._litefs = litefs
        self._repair = litefs.repair
        self._checked: dict[str, tuple[float, float]] = {}  # end and processor time of each database's last check

    def check(self) -> None:
        is_urgent = time.monotonic() < self._repair.findings.snapshot_failed_at + _MIN_PAUSE
        factor = _URGENT_PAUSE_FACTOR if is_urgent else _PAUSE_FACTOR
        for name in self._config.databases:
            ended, duration = self._checked.setdefault(name, (time.monotonic(), 0.0))
            pause = max(_MIN_PAUSE, duration * factor)
            if self._litefs.mount_report.is_up and time.monotonic() >= ended + pause:
                self.check_database(name)

    def check_database(self, name: str) -> None:
        """Check a database now. Blocks."""
        run = self._repair.run
        began = time.thread_time()
        try:
            verdict = check(self._config.data_path / "dbs" / name, partial(self._read_position, name))
        finally:
            self._checked[name] = time.monotonic(), time.thread_time() - began
        if verdict is not Verdict.UNKNOWN:
            self._repair.record_check(name, run, is_damaged=verdict is Verdict.DAMAGED)

    def _read_position(self, name: str) -> Position | None:
        positions = self._config.find_positions(self._config.name, _ANSWER_TIMEOUT)
        return positions.get(name) if positions else None
