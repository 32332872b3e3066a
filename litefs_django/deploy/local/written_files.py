"""Watches the disks of the local nodes for files that only one of them has."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from litefs_django.deploy.local import findings
from litefs_django.deploy.local.application import static_names
from litefs_django.deploy.local.disks import Disk
from litefs_django.deploy.local.local_site import LocalSite
from litefs_django.deploy.local.workspace import NAMES
from litefs_django.deploy.on_machine.site_files.unshared import Unshared, find_unshared
from litefs_django.deploy.review.findings import Finding

_MIN_PAUSE = 1.0  # seconds between two searches
_PAUSE_FACTOR = 20  # of a search's processor time, for large projects


class WrittenFiles:
    """Create this when the project is copied."""

    def __init__(self, site: LocalSite, workspace: Path) -> None:
        self._site = site
        self._disks = [Disk(workspace.resolve() / name, site.places) for name in NAMES]
        self._since = time.time_ns()
        self._reported: set[str] = set()
        self.due = 0.0  # the time.monotonic() for the next call of `report`

    def report(self) -> str:
        """Return a paragraph with the directories that are new since the last call, or ""."""
        began = time.thread_time()
        new = {each.directory: each for each in self._find() if each.directory not in self._reported}
        self._reported.update(new)
        self.due = time.monotonic() + max(_MIN_PAUSE, _PAUSE_FACTOR * (time.thread_time() - began))
        if not new:
            return ""
        file = findings.place_for_options(self._site.directory)
        found = (Finding("E136", each.message, *each.fix(file)) for each in new.values())
        return findings.summarize(found, self._site, "Warning: the nodes have different files:", shortens_hints=False)

    def _find(self) -> Iterator[Unshared]:
        site = self._site
        for disk in self._disks:
            # These are shared, have their own findings, or belong to one node on purpose.
            skipped = [disk.copy_of(path) for path in (*site.data_directories, *site.shared.values())]
            yield from find_unshared(disk.copy_of(site.directory), disk.copy_of(site.root), self._since, skipped)
            yield from find_unshared(None, disk.directory / "static", self._since, collected=static_names())
