"""Searches a site's backup for its added databases (DESIGN.md, "Added databases")."""

from __future__ import annotations

import math
from collections.abc import Collection
from urllib.parse import quote, unquote

from litefs_django._litefs.backup.catalog import Catalog
from litefs_django._litefs.backup.errors import NotInBackup
from litefs_django._litefs.backup.litestream_format import SECOND
from litefs_django._litefs.backup.plan import plan
from litefs_django._litefs.backup.restore import PATIENCE
from litefs_django._litefs.backup.store import BackupStore, database_url, in_parallel
from litefs_django._litefs.config.validators import database_name_problem


def find_added(url: str, configured: Collection[str]) -> list[str]:
    """Return the file names of the other databases of the site that has these in its settings. Raise BackupError."""

    def is_added(name: str) -> bool:
        if name in configured or database_name_problem(name):
            return False
        catalog = Catalog(BackupStore(database_url(url, name), mkdir=False, patience=PATIENCE))
        if catalog.mark is None:  # Litestream's own files have no term
            return any(catalog.header(file).term for file in catalog.all_snapshots[-1:])
        site = catalog.mark.site
        if site is None:  # format 3 and older have no added databases
            return False
        return not set(site).isdisjoint(configured) or not (site or configured)

    base = BackupStore(url, mkdir=False, patience=PATIENCE)
    names = base.storage.directories("")
    if base.is_directory:
        names = [unquote(name) for name in names if name.isascii() and quote(unquote(name)) == name]
    return [name for name, is_own in zip(names, in_parallel(is_added, names), strict=True) if is_own]


def why_absent(catalog: Catalog, at: float | None, keep: float) -> str:
    """Return why there is nothing to restore at a Unix time or at the end, or "". Raise BackupError in doubt.

    `keep` is BACKUP_KEEP in seconds.
    """
    try:
        chosen = plan(catalog, at)
    except NotInBackup as error:
        if not catalog.all_snapshots:
            if catalog.mark is not None and catalog.mark.proved_at is not None:
                raise  # it has had one
            return "its backup has no snapshot"
        time = math.inf if at is None else at * SECOND
        first = catalog.header(catalog.all_snapshots[0]).time
        if first > time:
            if any(history.end and first <= history.end.until - keep * SECOND for history in catalog.histories):
                raise  # earlier ones may have expired
            return "its backup begins after that time"
        if error.before is None:
            raise
        # The owner confirms a deletion only once an hour.
        chosen = plan(catalog, error.before)
        if chosen.end.size or not chosen.is_newest:
            raise
        if any(history.number > chosen.history.number and history.since <= time for history in catalog.histories):
            raise  # it may have existed again
    return {0: "it was deleted", 1: "it had no tables"}.get(chosen.end.size, "")
