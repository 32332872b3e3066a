"""Opens a backup for reading. Unlike store.py, this module can be imported without the extra "backup"."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote, urlsplit

from litefs_django.backup.errors import IS_MOUNTED, NotInBackup

if TYPE_CHECKING:
    from litefs_django.backup.store import BackupStore


def open_store(url: str, file: str) -> BackupStore:
    """Return the backup of one database, for reading. Raise BackupError; NotInBackup if its directory is missing."""
    # These need packages that only sites with a backup have.
    from litefs_django.backup.restore import RETRY_TIMEOUT
    from litefs_django.backup.store import BackupStore, database_url

    base = urlsplit(url)
    if base.scheme == "file" and os.path.isdir(base.path) and not os.path.isdir(Path(base.path, quote(file))):
        raise NotInBackup(f"{url} has no backup of {file!r}. litefs_backups lists the databases. {IS_MOUNTED}")
    return BackupStore(database_url(url, file), mkdir=False, retry_timeout=RETRY_TIMEOUT)
