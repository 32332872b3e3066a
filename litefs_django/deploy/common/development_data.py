"""The site's databases and uploads on this computer, by the settings with which the command runs."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.files.storage import storages

from litefs_django.checks.configuration import other_sqlite_files
from litefs_django.conf import site_conf
from litefs_django.conf.media_root import is_on_disk
from litefs_django.deploy.errors import DeployError


def local_databases() -> dict[str, Path]:
    """Return the SQLite files of the settings with which this command runs, by alias."""
    files = {alias: Path(database["NAME"]).absolute() for alias, database in other_sqlite_files().items()}
    return files | {alias: site_conf.plain_file_path(name) for alias, name in site_conf.database_files().items()}


def local_uploads() -> Path | None:
    """Return the directory with the uploads of the settings with which this command runs."""
    default: Any = storages["default"] if is_on_disk("default") else None
    found = settings.MEDIA_ROOT if default is None else default.base_location
    return Path(found).absolute() if found else None


def unused_media_root(project: Path) -> Path:
    """Return a MEDIA_ROOT for a site that needs one. A project's own "media" may have code or static files."""
    return project / ("litefs_media" if os.path.lexists(project / "media") else "media")


def copy_database(path: Path, target: Path) -> Path:
    """Copy a database that may be in use, with its WAL."""
    # A writer that closes last would move the WAL into the file. Without a WAL, a reader would leave one behind.
    uri = path.resolve().as_uri()
    if os.path.exists(f"{path.resolve()}-wal"):
        uri += "?mode=ro&readonly_shm=1" if os.path.exists(f"{path.resolve()}-shm") else "?mode=ro"
    target.unlink(missing_ok=True)
    try:
        with closing(sqlite3.connect(uri, uri=True)) as source, closing(sqlite3.connect(target)) as copy:
            source.backup(copy)
    except sqlite3.Error as error:
        raise DeployError(f"{path} cannot be copied: {error}.") from error
    return target
