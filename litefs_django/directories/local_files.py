"""Copies the files that a mount hides into the shared directory, when a node starts."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import time
from contextlib import suppress
from pathlib import Path

from litefs_django.conf import site_conf
from litefs_django.directories import copying
from litefs_django.directories.store import Store
from litefs_django.ipc import shared_mounts

logger = logging.getLogger("litefs_django.directories")

_MAX_LOGGED = 10  # local files that could not be copied
_REPORT_INTERVAL = 5.0  # seconds
_CONFLICT = "it is a link, and a different file has this name"
# These last until the local files change.
_LASTING = {copying.NOT_A_FILE, copying.NOT_UTF8, copying.OUTER_DIRECTORY, _CONFLICT}


def bring_along_once(store: Store, mount_path: Path, local: str) -> bool:
    """Copy the files in `local`, unless they are as they were the last time. Return False if that is impossible now."""
    digest = hashlib.sha256(os.fsencode(f"{store.name}\0{mount_path}")).hexdigest()[:16]
    record = site_conf.get_settings().data_path / f"brought-{digest}"
    try:
        fingerprint = copying.fingerprint(local)
        problems = _read_record(record, fingerprint)
        if problems and not _LASTING.issuperset(problems.values()):  # up to format 10, links were left out
            problems = None
        # The record can outlive the database. The mark shows that this database has had the files.
        mark = fingerprint[:32]
        has_files = bool(os.listdir(local))
        if problems is None or (has_files and not _has_mark(store, mark)):
            problems = _copy(store, mount_path, local)
            # After any other problem, the next start tries again.
            if _LASTING.issuperset(problems.values()):
                if has_files:
                    store.change("add_marks", [mark])
                record.write_text(f"{fingerprint}\n{json.dumps(problems)}" if problems else fingerprint)
    except OSError as error:
        logger.warning("cannot copy the local files of %s yet, retrying: %s", mount_path, error.strerror)
        return False
    for name, reason in list(problems.items())[:_MAX_LOGGED]:
        logger.warning("%r in %s is not shared, and is hidden while this node runs: %s", name, mount_path, reason)
    return True


def _copy(store: Store, mount_path: Path, local: str) -> dict[str, str]:
    """Copy the local files. Return the reason for each one that was left out."""
    store.catch_up("")
    progress = _Progress(mount_path)
    brought = copying.bring_along(store.observed(progress.repeat), local, progress.report, mount_path)
    if brought.copied:
        logger.info("copied %d local files into the shared directory %s", len(brought.copied), mount_path)
    for name, other in brought.renamed.items():
        logger.warning("a different file has the name %r in %s, so this node's is now %r", name, mount_path, other)
    return brought.failures | dict.fromkeys(brought.conflicts, _CONFLICT)


def _has_mark(store: Store, mark: str) -> bool:
    return store.has_mark(mark) or (store.catch_up("") and store.has_mark(mark))


def _read_record(record: Path, fingerprint: str) -> dict[str, str] | None:
    """Return why files were left out the last time; None if these files have not been copied."""
    with suppress(FileNotFoundError, ValueError):  # the process may have died while it wrote the record
        recorded, separator, problems = record.read_text().partition("\n")
        if recorded == fingerprint:
            return dict(json.loads(problems)) if separator else {}
    return None


class _Progress:
    """Reports a long copy to the log and to the supervisor."""

    def __init__(self, mount_path: Path) -> None:
        self._mount_path = mount_path
        self._reported_at = time.monotonic()
        self._counts = (0, 0)

    def report(self, done: int, total: int) -> None:
        self._counts = (done, total)
        self.repeat()

    def repeat(self) -> None:
        """Report the last counts if that is due. Call this for each part, because one large file can take minutes."""
        if time.monotonic() >= self._reported_at + _REPORT_INTERVAL:
            self._reported_at = time.monotonic()
            logger.info("copying the local files of %s: %d of %d", self._mount_path, *self._counts)
            with suppress(OSError):  # the supervisor reports a RUN_PATH that is not writable
                shared_mounts.record_change(site_conf.get_settings().run_path, shared_mounts.COPYING)
