"""The record of pending and sent alerts. Nodes merge their copies, and each stores its own."""

import json
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from litefs_django.alerts import times
from litefs_django.health.rules import Problem
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.json_records import from_json
from litefs_django.system.threads import run_in_thread

VERSION = 1
_MAX_CHANGES = 50
_READ_TIMEOUT = 1.0  # seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerEntry:
    """The latest news about a problem, or a change of the primary. Times are of this node's monotonic clock."""

    kind: Literal["open", "ended", "change"]
    problem: Problem
    observer: str  # the node that found it
    pending: frozenset[str]  # the channels that have not accepted it yet
    made_at: float
    seen_at: float  # when any node last saw the problem
    serial: int = 0  # counts the problem's reports, reminders and ends
    returns: int = 0  # how often in a row it came back within a day

    @property
    def revision(self) -> tuple[int, str]:
        """The higher revision replaces the lower one. With equal serials, "open" replaces "ended"."""
        return self.serial, self.kind


class Ledger(dict[str, LedgerEntry]):
    """Entries by the key of their problem, or the id of their change."""

    def of_kind(self, kind: str) -> dict[str, LedgerEntry]:
        return {key: entry for key, entry in self.items() if entry.kind == kind}

    def merge(self, key: str, entry: LedgerEntry) -> None:
        """Keep the higher revision. Of equal ones, keep the later sighting, and the channels that both still lack."""
        own = self.get(key)
        if own is None or entry.revision > own.revision:
            self[key] = entry
        elif entry.revision == own.revision:
            self[key] = replace(own, pending=own.pending & entry.pending, seen_at=max(own.seen_at, entry.seen_at))

    def forget_old(self, now: float) -> None:
        surplus = sorted(self.of_kind("change"), key=lambda key: self[key].made_at)[:-_MAX_CHANGES]
        for key, entry in list(self.items()):
            if key in surplus or (entry.kind != "open" and now - entry.made_at > times.MEMORY):
                del self[key]

    def as_json(self, now: float) -> dict[str, Any]:
        """Return the entries with times relative to `now`, so that the nodes' clocks need not agree."""
        entries = {}
        for key, entry in self.items():
            entries[key] = asdict(_shifted(entry, -now)) | {"pending": sorted(entry.pending)}
        return {"version": VERSION, "entries": entries}

    def merge_json(self, content: Mapping[str, Any], now: float) -> None:
        """Merge what `as_json` returned at `now` or later. Ignore other versions."""
        if content.get("version") != VERSION:
            return
        for key, raw in content["entries"].items():
            self.merge(key, _shifted(from_json(LedgerEntry, raw), now))


def _shifted(entry: LedgerEntry, seconds: float) -> LedgerEntry:
    return replace(entry, made_at=entry.made_at + seconds, seen_at=entry.seen_at + seconds)


class LedgerFile:
    """A copy of the ledger in DATA_PATH, so that a restart of all nodes repeats no message. Alerts work without it.

    Only other threads use the disk, because it may hang.
    """

    def __init__(self, data_path: Path) -> None:
        self._path = data_path / "alerts.json"
        self._saved: object = {}
        self._writing: Future[None] | None = None

    def load(self, now: float) -> Ledger:
        """Return the stored ledger; an empty one if the file is missing, damaged or too slow."""
        ledger = Ledger()
        with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
            content = json.loads(run_in_thread(self._path.read_bytes).result(_READ_TIMEOUT))
            ledger.merge_json(content, now - max(0.0, time.time() - content["saved_at"]))
        return ledger

    def save(self, ledger: Ledger, now: float) -> None:
        """Begin to write the ledger if it has changed. After an error, the next call retries."""
        state = {key: (entry.revision, entry.pending) for key, entry in ledger.items()}
        if state == self._saved or (self._writing is not None and not self._writing.done()):
            return
        text = json.dumps(ledger.as_json(now) | {"saved_at": time.time()})

        def write() -> None:
            write_atomically(self._path, text)
            self._saved = state

        with suppress(RuntimeError):  # out of threads
            self._writing = run_in_thread(write)
