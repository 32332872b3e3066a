"""The evidence that databases on this node are damaged: their headers, LiteFS's log, and the regular checks."""

import logging
import math
import re
import time
from dataclasses import dataclass
from pathlib import Path

from litefs_django.litefs.sqlite_header import SQLITE_MAGIC
from litefs_django.litefs.transaction_files import LtxFiles

logger = logging.getLogger(__name__)

# LiteFS's log (store.go, openDatabases; db.go, Open and WriteSnapshotTo). A panic does not name the database.
_OPENING = re.compile(rb'(?:wal-sync: [^"]*|open database\(\\?)"([^"\\/]+)\\?"')
_REFUSED = b"open databases: open database("
_PANIC = b"panic: "  # Go calls a lack of memory or threads a "fatal error"
_IN_OPEN = b"litefs.(*DB).Open("
_NO_DAMAGE = re.compile(
    rb"no space left|quota exceeded|file too large|permission denied|not permitted|read-only file system|"
    rb"too many open files|cannot allocate memory"
)
_SNAPSHOT_FAILED = b"snapshot checksum mismatch"

_SQLITE_HEADER_SIZE = 100


@dataclass(frozen=True, slots=True)
class RejectedDatabase:
    """LiteFS cannot start with this database. `at` is the last time.monotonic() at which that was found."""

    database: str
    at: float


class DamageFindings:
    """The damage that was found so far. Any thread may use this, because each change is a single assignment.

    A *run* is the number of a start of LiteFS. A mismatch counts only in its run: the next start may repair the file.
    """

    def __init__(self) -> None:
        self.refusal: RejectedDatabase | None = None
        self.snapshot_failed_at = -math.inf
        self._log = _OpeningLog()
        self._mismatches: dict[str, int] = {}  # the run in which each database did not match its checksum

    def damaged(self, run: int) -> list[str]:
        """Return the names of the damaged databases, sorted."""
        names = {name for name, found_in in self._mismatches.copy().items() if found_in == run}
        if refusal := self.refusal:
            names.add(refusal.database)
        return sorted(names)

    def begin_log(self) -> None:
        """Forget the previous log. Call this before each start of LiteFS."""
        self._log = _OpeningLog()

    def on_line(self, line: bytes) -> None:
        """Read a line of LiteFS's log."""
        if name := self._log.find_refused(line):
            self.record_refusal(name, "LiteFS cannot open it")
        elif _SNAPSHOT_FAILED in line:
            self.snapshot_failed_at = time.monotonic()

    def record_refusal(self, name: str, reason: str) -> None:
        earlier = self.refusal
        if earlier is None or earlier.database != name:
            logger.error("%s is damaged: %s", name, reason)
        self.refusal = RejectedDatabase(name, time.monotonic())

    def record_mismatch(self, name: str, run: int) -> bool:
        """Record that a database differs from its checksum. Return False if that was already known in this run."""
        if self._mismatches.get(name) == run:
            return False
        logger.error("%s is damaged: its files do not match LiteFS's checksum", name)
        self._mismatches[name] = run
        return True

    def clear_mismatch(self, name: str) -> None:
        self._mismatches.pop(name, None)


class _OpeningLog:
    """Finds the database that LiteFS has failed to open in the log of one run."""

    def __init__(self) -> None:
        self._database: str | None = None  # the last one that the log has named
        self._has_panicked = False

    def find_refused(self, line: bytes) -> str | None:
        """Read the next line. Return the database if this line shows that it is damaged."""
        if found := _OPENING.search(line):
            self._database = found[1].decode(errors="surrogateescape")
        if line.startswith(_PANIC):
            self._has_panicked = True
        has_failed = _REFUSED in line or (self._has_panicked and _IN_OPEN in line)
        return self._database if has_failed and not _NO_DAMAGE.search(line) else None


def find_invalid_header(databases: Path) -> str | None:
    """Return the name of a database with transactions that LiteFS would delete at its start (db.go, clean)."""
    for file in sorted(databases.glob("*/database")):
        try:
            with file.open("rb") as opened:
                header = opened.read(_SQLITE_HEADER_SIZE)
        except OSError:
            continue  # LiteFS reports it
        is_valid = len(header) == _SQLITE_HEADER_SIZE and header.startswith(SQLITE_MAGIC)
        if header and not is_valid and LtxFiles(file.with_name("ltx")).last:
            return file.parent.name
    return None
