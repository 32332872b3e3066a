"""Copies the files that a mount would hide into the shared directory, and then moves the originals aside."""

import errno
import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import batched
from pathlib import Path

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.directories import copying, database
from litefs_django.directories.originals import Originals
from litefs_django.directories.store import Store
from litefs_django.ipc import shared_mounts

logger = logging.getLogger("litefs_django.directories")

_MAX_LOGGED = 10  # local files that could not be copied
_MARKS_PER_QUERY = 1000
_REPORT_INTERVAL = 5.0  # seconds
_CONFLICT = "it is a link, and a different file has this name"


class LocalFiles:
    """The files in `local`, which is the directory under the mount on `mount_path`."""

    def __init__(self, store: Store, mount_path: Path, local: str) -> None:
        self._store = store
        self._mount_path = mount_path
        self._local = local
        self._progress = _Progress(mount_path)
        self._marks: dict[str, str] = {}  # of the files that are shared, by name
        self.is_copied = False
        self.is_moved = False

    def try_to_share(self) -> None:
        """Go on as far as is possible now. A primary is needed for new files, and to move the originals."""
        if not self.is_copied:
            self._copy()
        has_primary = not database.is_on_litefs() or node.primary() is not None
        if self.is_copied and self._marks and has_primary:
            self._move_aside()
        self.is_moved = self.is_copied and not self._marks

    def _copy(self) -> None:
        store = self._store.observed(self._progress.count_change)
        try:
            if os.listdir(self._local):
                store.catch_up("")
            brought = copying.bring_along(store, self._local, self._progress.report, self._mount_path)
        except OSError as error:
            self._progress.count_change()
            logger.warning("cannot copy the local files of %s yet, retrying: %s", self._mount_path, error.strerror)
            return
        self._log(brought)
        self._marks = brought.marks
        self.is_copied = True

    def _log(self, brought: copying.Brought) -> None:
        path = self._mount_path
        if brought.copied:
            logger.info("copied %d local files into the shared directory %s", len(brought.copied), path)
        for name, other in brought.renamed.items():
            logger.warning("a different file has the name %r in %s, so this node's is now %r", name, path, other)
        problems = brought.failures | dict.fromkeys(brought.conflicts, _CONFLICT)
        for name, reason in list(problems.items())[:_MAX_LOGGED]:
            logger.warning("%r in %s is not shared, and is hidden while this node runs: %s", name, path, reason)

    def _move_aside(self) -> None:
        try:
            self._confirm(list(self._marks.values()))
        except OSError as error:
            logger.warning("cannot confirm the copy of %s yet, retrying: %s", self._mount_path, error.strerror)
            if error.errno == errno.ESTALE:
                self.is_copied = False
            return
        originals = Originals(site_conf.get_settings().data_path, self._store.name)
        failures = originals.take(Path(self._local), self._marks, self._progress.repeat)
        if len(failures) < len(self._marks):
            logger.info("moved the originals of the shared files from %s to %s", self._mount_path, originals.path)
        if failures:
            name, reason = next(iter(failures.items()))
            logger.warning(
                "cannot move %d originals from %s to %s, such as %r: %s. They are shared, but are visible while this "
                "node is stopped, even if the site has deleted them. Stop the node, and move them away.",
                *(len(failures), self._mount_path, originals.path, name, reason),
            )
        self._marks = {}

    def _confirm(self, marks: Sequence[str]) -> None:
        """Return once no failover can lose these marks. Raise ESTALE if one has, or OSError as for any change.

        An earlier process may have died before its commit was confirmed. A new commit confirms all before it.
        """
        self._store.change("add_marks", [])
        for group in batched(marks, _MARKS_PER_QUERY, strict=False):
            if not self._has_all(group):
                raise OSError(errno.ESTALE, "the cluster has lost a part of it")

    def _has_all(self, marks: Sequence[str]) -> bool:
        return self._store.query(lambda tree: tree.find_marks(marks)) == set(marks)


class _Progress:
    """Reports a long copy to the log and to the supervisor."""

    def __init__(self, mount_path: Path) -> None:
        self._mount_path = mount_path
        self._reported_at = time.monotonic()
        self._counts = (0, 0)

    def report(self, done: int, total: int) -> None:
        self._counts = (done, total)
        self.repeat()

    def count_change(self) -> None:
        """Record that the cluster has lacked a file. Call this for each part, because one file can take minutes."""
        _record(shared_mounts.NEW_FILES)
        self.repeat()

    def repeat(self) -> None:
        """Report the last counts if that is due."""
        if time.monotonic() >= self._reported_at + _REPORT_INTERVAL:
            self._reported_at = time.monotonic()
            logger.info("copying the local files of %s: %d of %d", self._mount_path, *self._counts)
            _record(shared_mounts.COPYING)


def _record(name: str) -> None:
    with suppress(OSError):  # the supervisor reports a RUN_PATH that is not writable
        shared_mounts.record_change(site_conf.get_settings().run_path, name)
