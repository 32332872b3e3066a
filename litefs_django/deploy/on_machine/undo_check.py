"""Checks that the backup can undo a restore (../DESIGN.md, "The undo of a restore")."""

from __future__ import annotations

import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from django.db import connections
from django.db.migrations.loader import MigrationLoader

from litefs_django import conf
from litefs_django._litefs.backup.errors import BackupError

if TYPE_CHECKING:
    from litefs_django._litefs.backup.plan import Plan

_TXIDS_PER_HISTORY = 1 << 48
_PAUSE = 0.5  # seconds


def check_undo(second: int, databases: list[str], timeout: float) -> dict[str, object]:
    """Compare the backup at the end of this Unix second with the copies that litefs_import has kept.

    - `error`: the reason why the backup cannot be restored to that second, or ""
    - `unproved`: the databases whose backup may lack their last writes
    - `migrations`: those that the replaced data has, and this release lacks
    """
    settings = conf.read()
    aliases = {database.name: database.alias for database in settings.databases}
    deadline = time.monotonic() + timeout
    unproved = []
    migrations = []
    for name in databases:
        try:
            end = _plan_restore(name, second, deadline).end
        except BackupError as error:
            return {"error": str(error), "unproved": [], "migrations": []}
        if not end.size:
            # The site had deleted this database.
            continue
        kept = settings.data_path / "replaced" / f"{name}-{end.last % _TXIDS_PER_HISTORY:016x}"
        if not kept.is_file():
            unproved.append(name)
        elif name in aliases:
            migrations += _unknown_migrations(aliases[name], kept)
    return {"error": "", "unproved": unproved, "migrations": migrations}


def _plan_restore(name: str, second: int, deadline: float) -> Plan:
    """Wait until the backup has that second. Raise BackupError after the deadline."""
    # These need the extra "backup".
    from litefs_django._litefs.backup.catalog import Catalog
    from litefs_django._litefs.backup.plan import plan
    from litefs_django._litefs.backup.store import BackupStore, database_url

    url = conf.read().backup
    assert url is not None
    while True:
        try:
            return plan(Catalog(BackupStore(database_url(url, name), mkdir=False)), second + 0.999)
        except BackupError:
            if time.monotonic() > deadline:
                raise
        time.sleep(_PAUSE)


def _unknown_migrations(alias: str, copy: Path) -> list[str]:
    loader = MigrationLoader(connections[alias])
    known = {*loader.disk_migrations, *loader.applied_migrations}
    for migration in loader.disk_migrations.values():
        known.update((app, name) for app, name in migration.replaces)
    with closing(sqlite3.connect(f"{copy.as_uri()}?immutable=1", uri=True)) as database:
        if not database.execute("SELECT 1 FROM sqlite_master WHERE name = 'django_migrations'").fetchone():
            return []
        # Rows with a dot in `app` are not migrations, but records of their progress.
        applied = database.execute("SELECT app, name FROM django_migrations WHERE app NOT LIKE '%.%'")
        return [".".join(key) for key in applied if key not in known]
