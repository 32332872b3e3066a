"""The log of the local nodes, for a developer who knows Django, but not LiteFS."""

from __future__ import annotations

import re
import time
from collections.abc import Collection

from litefs_django.deploy.local.workspace import NAMES

# The format of _litefs/supervisor/processes/output.py. The site's server prints its lines as they are.
_SUPERVISED = re.compile(r"\S+ \S+ (?P<level>[A-Z]+) web\d (?P<process>[\w-]+) \| (?P<text>.*)", re.DOTALL)
_WORKER_EXIT = re.compile(r"primary-(\d+ exited: .*)")  # on_primary.py, beside it, names the workers and logs this


def for_developer(line: str) -> str:
    """Return a node's line as the launcher prints it; "" for a line about the internals of the cluster."""
    found = _SUPERVISED.fullmatch(line)
    if found is None:
        return line
    level, process, text = found.groups()
    if process.startswith("primary-"):
        return f"worker: {text}" if level == "INFO" else f"worker: {level} {text}"
    if exited := _WORKER_EXIT.match(text):
        return f"worker {exited[1]}\n"
    # `Roles` describes a failover. The supervisor reports those failures of LiteFS that last.
    return f"{level} {text}" if process != "litefs" and level in ("ERROR", "CRITICAL") else ""


class Roles:
    """Describes each change of the primary in one line."""

    def __init__(self, primary: str, *, has_workers: bool) -> None:
        self._has_workers = has_workers
        self._primary: str | None = primary
        self._has_majority = True
        self._last_seen = time.monotonic()

    def update(self, primary: str | None, running: Collection[str]) -> str:
        """Take the current primary and the running nodes. Return a sentence if that is a change, or else ""."""
        has_majority = len(running) > 1
        if not has_majority:
            primary = None  # its lease is about to expire
        has_changed = primary != self._primary or has_majority != self._has_majority
        self._primary = primary
        self._has_majority = has_majority
        text = self._describe(running) if has_changed else ""
        if primary:
            self._last_seen = time.monotonic()
        return text

    def _describe(self, running: Collection[str]) -> str:
        if not self._has_majority:
            return "Writes fail until two nodes run again."
        if self._primary is None:
            return "There is no primary. Reads continue, and writes wait while the nodes elect one."
        text = f"{self._primary} is the primary now, after {time.monotonic() - self._last_seen:.1f} s. Writes continue."
        if self._has_workers and len(running) < len(NAMES):
            text += " The workers start after a delay, so that they do not run on two nodes at once."
        return text
