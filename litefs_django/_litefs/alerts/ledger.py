"""The record of pending and sent alerts. Nodes merge their copies. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

from litefs_django._litefs.alerts import times
from litefs_django._litefs.health.rules import Problem
from litefs_django._litefs.system.json_records import from_json

VERSION = 1
_MAX_CHANGES = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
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


class Ledger(dict[str, Entry]):
    """Entries by the key of their problem, or the id of their change."""

    def of_kind(self, kind: str) -> dict[str, Entry]:
        return {key: entry for key, entry in self.items() if entry.kind == kind}

    def merge(self, key: str, entry: Entry) -> None:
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
        entries = {key: asdict(_shifted(each, -now)) | {"pending": sorted(each.pending)} for key, each in self.items()}
        return {"version": VERSION, "entries": entries}

    def merge_json(self, content: Mapping[str, Any], now: float) -> None:
        """Merge what `as_json` returned at `now` or later. Ignore other versions."""
        if content.get("version") != VERSION:
            return
        for key, raw in content["entries"].items():
            self.merge(key, _shifted(from_json(Entry, raw), now))


def _shifted(entry: Entry, seconds: float) -> Entry:
    return replace(entry, made_at=entry.made_at + seconds, seen_at=entry.seen_at + seconds)
