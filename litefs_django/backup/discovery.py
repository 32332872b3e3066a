"""Searches a site's backup for its added databases (DESIGN.md, "Added databases")."""

import math
from collections.abc import Collection
from urllib.parse import quote, unquote

from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import NotInBackup
from litefs_django.backup.litestream_format import SECOND
from litefs_django.backup.plan import plan
from litefs_django.backup.restore import RETRY_TIMEOUT
from litefs_django.backup.store import BackupStore, database_url, in_parallel
from litefs_django.conf.validators import database_name_problem

_DELETED = "it was deleted"


def find_added(url: str, configured: Collection[str]) -> list[str]:
    """Return the file names of the other databases of the site that has these in its settings. Raise BackupError."""

    def is_added(name: str) -> bool:
        if name in configured or database_name_problem(name):
            return False
        catalog = Catalog(BackupStore(database_url(url, name), mkdir=False, retry_timeout=RETRY_TIMEOUT))
        if catalog.manifest is None:  # Litestream's own files have no epoch
            return any(catalog.header(file).epoch for file in catalog.all_snapshots[-1:])
        site = catalog.manifest.site
        if not site and not configured:  # a site that has only added databases
            return True
        return not set(site).isdisjoint(configured)

    base = BackupStore(url, mkdir=False, retry_timeout=RETRY_TIMEOUT)
    names = base.storage.directories("")
    if base.is_directory:  # its names stay quoted as in the URL, so any other name is not ours
        names = [unquote(name) for name in names if name.isascii() and quote(unquote(name)) == name]
    return [name for name, is_own in zip(names, in_parallel(is_added, names), strict=True) if is_own]


def why_absent(catalog: Catalog, at: float | None, keep: float) -> str:
    """Return why there is nothing to restore at a Unix time or at the end, or "". Raise BackupError in doubt.

    `keep` is BACKUP_KEEP in seconds.
    """
    try:
        pages = plan(catalog, at).end.size
    except NotInBackup as error:
        reason = _prove_absence(catalog, math.inf if at is None else at * SECOND, keep, error.before)
        if reason is None:
            raise
        return reason
    if pages == 0:
        return _DELETED
    if pages == 1:  # only the page of the schema
        return "it had no tables"
    return ""


def _prove_absence(catalog: Catalog, time: float, keep: float, nearest: float | None) -> str | None:
    """Return why the database cannot have had data at a time that the backup lacks; None if it may have had some.

    `nearest` is the last Unix time before that which can be restored.
    """
    if not catalog.all_snapshots:
        has_had_snapshot = catalog.manifest is not None and catalog.manifest.proved_at is not None
        return None if has_had_snapshot else "its backup has no snapshot"
    first = catalog.header(catalog.all_snapshots[0]).time
    if first > time:
        ends = [history.end.until for history in catalog.histories if history.end]
        earlier_may_have_expired = any(first <= end - keep * SECOND for end in ends)
        return None if earlier_may_have_expired else "its backup begins after that time"
    if nearest is None:
        return None
    # The owner confirms a deletion only once an hour, so the backup of a deleted database can end before the time.
    chosen = plan(catalog, nearest)
    ends_with_deletion = chosen.is_newest and not chosen.end.size
    later = [history for history in catalog.histories if history.number > chosen.history.number]
    may_have_existed_again = any(history.since <= time for history in later)
    return _DELETED if ends_with_deletion and not may_have_existed_again else None
