"""Checks that the backup can undo a restore (../DESIGN.md, "The undo of a restore")."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from litefs_django import conf
from litefs_django._litefs.backup.errors import BackupError
from litefs_django.deploy.on_machine.restored_data import find_later_migrations

if TYPE_CHECKING:
    from litefs_django._litefs.backup.plan import Plan

_PAUSE = 0.5  # seconds
_END_OF_SECOND = 0.999  # the backup's times are in milliseconds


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
        # litefs_import names its copy after the last TXID. If that is the backup's, both have the same data.
        kept = settings.data_path / "replaced" / f"{name}-{end.last:016x}"
        if not kept.is_file():
            unproved.append(name)
        elif name in aliases:
            migrations += find_later_migrations(aliases[name], kept)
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
            return plan(Catalog(BackupStore(database_url(url, name), mkdir=False)), second + _END_OF_SECOND)
        except BackupError:
            if time.monotonic() > deadline:
                raise
        time.sleep(_PAUSE)
