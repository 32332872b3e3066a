"""The site as the machines will run it, and its data on this computer."""

from __future__ import annotations

import json
import os
import re
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage
from django.core.files.storage import storages

from litefs_django import conf
from litefs_django.checks.caches_sessions_uploads import is_on_disk
from litefs_django.checks.configuration import other_sqlite_files
from litefs_django.deploy import layout
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.schedule import in_zone
from litefs_django.deploy.errors import DeployError


@dataclass(frozen=True, kw_only=True)
class SiteSettings:
    """The values that a deploy takes from the site's settings, as the machines will load them.

    `node_settings` are those that only a restart of litefs_run changes. `media_root` is relative to the deployed
    directory, or "" if it is not in there. `not_uploads` are the prefixes in it that belong to other storages. Their
    files may be private, and must not reach the default storage.
    """

    node_settings: Mapping[str, str]
    run_path: str
    stop_timeout: int
    extras: Sequence[str]
    application: str
    is_asgi: bool
    static_prefix: str
    stores_uploads: bool
    media_root: str
    not_uploads: Sequence[str]
    readers: Sequence[str] = ()
    has_database_cache: bool = False
    time_zone: str = ""
    shared: Mapping[str, str] = field(default_factory=dict)  # the path in the deployed directory, by name


@dataclass(frozen=True, kw_only=True)
class Site(SiteSettings):
    """`project` is the directory of manage.py, and `environment` has the site's own variables."""

    project: Path
    deploy: DeploySettings
    environment: Mapping[str, str]
    import_paths: Sequence[str]  # relative to the deployed directory

    @property
    def schedule(self) -> dict[str, str]:
        """The time of each scheduled command, with `time_zone` if it needs one."""
        return {command: in_zone(when, self.time_zone) for command, when in self.deploy.schedule.items()}


def read_result(output: str) -> Any:
    """Return the result in the output of `litefs_deploy --task`."""
    _, _, after_marker = output.rpartition(layout.RESULT)
    line, _, _ = after_marker.partition("\n")
    return json.loads(line)


def local_databases() -> dict[str, Path]:
    """Return the SQLite files of the settings with which this command runs, by alias."""
    files = {alias: Path(database["NAME"]).absolute() for alias, database in other_sqlite_files().items()}
    return files | {alias: conf.plain_file_path(name) for alias, name in conf.database_files().items()}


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


def check_texts(messages: Iterable[CheckMessage]) -> list[str]:
    texts = (str(message).removeprefix("?: ") for message in messages if not message.is_silenced())
    return sorted({re.sub(" at 0x[0-9a-f]+>", ">", text) for text in texts})  # so that a later deploy knows them
