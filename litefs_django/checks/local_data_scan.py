"""Data of a site that would stay on one node. `litefs_check --site` reports it for nodes set up by hand.

Warnings with an id are those of system checks. The others matter only for the move, so Django does not repeat them.
"""

import os
import re
import sqlite3
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from enum import Enum
from pathlib import Path

from django.conf import global_settings, settings
from django.core.checks import CheckMessage, Warning
from django.utils.encoding import force_bytes

from litefs_django.checks.caches_sessions_uploads import (
    cache_warnings,
    has_local_session_files,
    session_warnings,
    upload_warnings,
)
from litefs_django.checks.configuration import engine_warnings, other_sqlite_files
from litefs_django.checks.forwarding import channels_warnings
from litefs_django.checks.other_packages import dbbackup_warnings, package_warnings, version_warnings
from litefs_django.checks.setups import Setup, current_setup, is_shared
from litefs_django.checks.threads import load_applications, thread_warnings
from litefs_django.conf import site_conf
from litefs_django.conf.plain_values import as_plain, find_texts
from litefs_django.litefs.sqlite_header import SQLITE_MAGIC
from litefs_django.system.mount_table import is_mounted

# The address of a Redis, Memcached or RabbitMQ server on this machine. In a dictionary, it may have no scheme.
_LOCAL_SERVER = re.compile(
    r"(?P<scheme>(rediss?|valkeys?|(py)?amqps?)://)?(localhost|127(\.\d+){3}|\[::1\])(:\d+)?(/.*)?"
    r"|(?P<socket>(unix|redis\+socket):.+)"
)


class _Data(Enum):
    """A kind of data that LiteFS does not replicate. The value is its name in a message."""

    SQLITE = "SQLite database"
    TANTIVY = "search index (Tantivy)"
    WHOOSH = "search index (Whoosh)"


def local_data_warnings() -> list[CheckMessage]:
    """Return a warning for each thing that would stay on one node, with the fix."""
    return [
        *engine_warnings(),
        *session_warnings(),
        *cache_warnings(),
        *upload_warnings(),
        *channels_warnings(),
        *dbbackup_warnings(),
        *package_warnings(),
        *thread_warnings(),
        *_find_data_files(),
        *_find_data_directories(),
        *_find_other_directories(),
        *_find_local_servers(),
        *_find_secret_key(),
        *_find_old_databases(),
    ]


def cluster_warnings(*, has_one_node: bool, has_several_processes: bool) -> list[CheckMessage]:
    """Return the system checks' warnings that a deploy shows. Django skips them, because LiteFS is disabled there."""
    load_applications()
    warnings = [*version_warnings(), *dbbackup_warnings(), *thread_warnings()]
    if not has_one_node:
        warnings += [*engine_warnings(), *package_warnings()]
    if has_several_processes:
        if not has_local_session_files():  # the deploy refuses those
            warnings += session_warnings(has_one_node=has_one_node)
        warnings += [*cache_warnings(has_one_node=has_one_node), *channels_warnings()]
    return warnings


def match_local_server(text: str) -> re.Match[str] | None:
    """Match the address of a server on this machine. The match lacks the password and the query."""
    address, _, _ = re.sub("//.*@", "//", text).partition("?")
    return _LOCAL_SERVER.fullmatch(address)


def _find_data_files() -> Iterator[CheckMessage]:
    """Find other SQLite files and search indexes, for example the queue of huey.SqliteHuey."""
    names = {Path(database.get("NAME") or "") for database in settings.DATABASES.values()}
    seen = {path.absolute() for path in names.union(_database_files())}
    for origin, path in (*_paths_in_settings(), *_paths_beside_databases()):
        if path.absolute() in seen:
            continue
        kind = _kind_of_data(path)
        if kind is None:
            continue
        seen.add(path.absolute())
        if kind is _Data.SQLITE:
            hint = (
                "Store this data in a database listed in DATABASES (for Huey: litefs_django.huey.DatabaseHuey), or in "
                "a service that all nodes use."
            )
        else:
            hint = _sharing_hint()
        yield Warning(f"{origin}: {str(path)!r} is a {kind.value}, which LiteFS does not replicate.", hint=hint)


def _paths_in_settings() -> Iterator[tuple[str, Path]]:
    """Yield each text in the site's settings as a path, with the name of the setting."""
    for name, value in _own_settings().items():
        for text in filter(None, _texts(value)):
            # Without the scheme of a URL such as "sqlite:////srv/jobs.sqlite3".
            yield name, Path(text.rpartition("sqlite:///")[2])


def _paths_beside_databases() -> Iterator[tuple[str, Path]]:
    """Yield the entries of the databases' directories, except copies and the hidden files of tools (.coverage)."""
    # Closing one of these files would release the locks of this process's connections.
    own = {os.path.realpath(path) + suffix for path in _database_files() for suffix in ("", "-shm")}
    for directory in sorted({path.parent for path in _database_files() if not _is_on_litefs(path.parent)}):
        for path in sorted(directory.glob("[!.]*")):
            if os.path.realpath(path) not in own and not _is_copy(path):
                yield "Beside the database", path


def _is_copy(path: Path) -> bool:
    """Return True if this is the database of a Django site, for example a backup."""
    if _kind_of_data(path) is _Data.SQLITE:
        # With "immutable", SQLite takes no lock and creates no file.
        with suppress(sqlite3.Error), closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as connection:
            connection.execute("SELECT 1 FROM django_migrations")
            return True
    return False


def _own_settings() -> dict[str, object]:
    """Return the site's settings that may contain an address or a path."""
    own = filter(settings.is_overridden, dir(settings))  # type: ignore[misc]  # unknown to django-stubs
    return {name: getattr(settings, name) for name in sorted(set(own) - {"DATABASES", "LITEFS", "SECRET_KEY"})}


def _texts(value: object) -> list[str]:
    return [text for _, text in find_texts("", as_plain(value))]


def _kind_of_data(path: Path) -> _Data | None:
    try:
        if path.is_file():
            with path.open("rb") as file:
                return _Data.SQLITE if file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC else None
        if (path / ".managed.json").is_file():
            return _Data.TANTIVY
        return _Data.WHOOSH if any(path.glob("_*_[0-9]*.toc")) else None
    except OSError, ValueError:  # not a path
        return None


def _find_data_directories() -> Iterator[CheckMessage]:
    """Find directories beside a database, for example on the volume of a container. The site may write them by path."""
    for directory in _data_directories():
        with suppress(OSError):
            found = sorted(path for path in directory.iterdir() if path.is_dir() and not is_shared(path))
            # Other warnings are about these.
            names = [path.name for path in found if path != Path(settings.MEDIA_ROOT or "") and not _kind_of_data(path)]
            if names:
                yield Warning(
                    f"{str(directory)!r} contains a database, and also {', '.join(map(repr, names))}. LiteFS "
                    "replicates only the database.",
                    hint=_sharing_hint(),
                )


def _sharing_hint() -> str:
    setup = current_setup()
    if setup is Setup.OWN_LITEFS:
        return "If the site writes files there, store them with DatabaseStorage, or on a disk that all nodes mount."
    setting = "LITEFS_DEPLOY" if setup.uses_deploy else "LITEFS"
    return f'If the site writes files there, list the directories in {setting}["SHARED_DIRECTORIES"].'


def _backup_hint() -> str:
    if current_setup() is Setup.OWN_LITEFS:
        return "Make backups with litefs_export."
    return 'Make backups with LITEFS["BACKUP"] or litefs_export.'


def _data_directories() -> list[Path]:
    """Return the directories of the databases, except those that also contain code."""
    found = sorted({path.parent for path in _database_files()})
    return [path for path in found if path != _base_directory() and not any(path.glob("*.py"))]


def _find_other_directories() -> Iterator[CheckMessage]:
    """Find other directories in the site's own settings. The site may write them by path."""
    static = [Path(settings.STATIC_ROOT)] if settings.STATIC_ROOT else []
    known = {*_data_directories(), *static}
    base = _base_directory()
    general = base, *base.parents, Path(os.path.expanduser("~"))
    found = []
    for name, value in _own_settings().items():
        if hasattr(global_settings, name) or not isinstance(value, str | Path) or not Path(value).is_absolute():
            continue
        path = Path(value)
        with suppress(OSError, ValueError):  # not a path
            is_other = path in general or any(path.glob("*.py")) or _kind_of_data(path) or is_shared(path)
            if path.is_dir() and not is_other and known.isdisjoint([path, *path.parents]):
                found.append(f"{name} ({path})")
    if found:
        yield Warning(
            f"LiteFS does not replicate the directories of these settings: {', '.join(found)}",
            hint=_sharing_hint(),
        )


def _find_local_servers() -> Iterator[CheckMessage]:
    """Find caches and queues in a server on this machine, such as Redis."""
    found: dict[str, set[str]] = {}
    for name, value in _own_settings().items():
        if hasattr(global_settings, name) and name != "CACHES":
            continue
        for text in _texts(value):
            match = match_local_server(text)
            if match and (match["scheme"] or match["socket"] or isinstance(value, Mapping)):
                found.setdefault(match[0], set()).add(name)
    for address, names in found.items():
        yield Warning(
            f"{', '.join(sorted(names))}: {address!r} is a server on this machine, which other nodes do not use.",
            hint="Use the address of a server that all nodes can reach.",
        )


def _find_secret_key() -> Iterator[CheckMessage]:
    """Find the file in which a site has stored a generated SECRET_KEY."""
    key = force_bytes(settings.SECRET_KEY)
    if current_setup().uses_deploy:  # the machines do not use that file's key
        hint = "To keep this key, set it as SECRET_KEY in .env.production."
    else:
        hint = "Copy the file to all nodes before you start them."
    for path in _project_files():
        with suppress(OSError):
            # The size rules out most files without reading them. A line break of up to two bytes may follow the key.
            if path.is_file() and 0 <= path.stat().st_size - len(key) <= 2 and path.read_bytes().strip() == key:
                yield Warning(
                    f"SECRET_KEY: the site reads it from {str(path)!r}. With another key on each node, visitors are "
                    "logged out again and again.",
                    hint=hint,
                )


def _find_old_databases() -> Iterator[CheckMessage]:
    """Find the files that databases on LiteFS have left at their old place."""
    for path, alias in _database_files().items():
        if site_conf.is_enabled() and site_conf.uses_litefs(settings.DATABASES[alias]) and path.is_file():
            yield Warning(
                f'DATABASES["{alias}"]: {str(path)!r} is not the database on LiteFS. A backup job that copies it '
                "copies old data, without an error.",
                hint=f"If you have not imported it yet, run litefs_import. Then rename it. {_backup_hint()}",
            )


def _database_files() -> dict[Path, str]:
    """Return the alias of each SQLite file of DATABASES. For a database on LiteFS, include files that it has left."""
    files = {Path(database["NAME"]).absolute(): alias for alias, database in other_sqlite_files().items()}
    names = {database["NAME"]: alias for alias, database in site_conf.databases().items()}
    files |= {site_conf.plain_file_path(name).absolute(): alias for name, alias in names.items()}
    if site_conf.is_enabled():
        aliases = {Path(name).name: alias for name, alias in names.items()}
        files |= {path: aliases[path.name] for path in _project_files() if path.name in aliases}
    return files


def _project_files() -> Iterator[Path]:
    """Yield the files in BASE_DIR and in the directories in it, except those on LiteFS."""
    base = _base_directory()
    for directory, subdirectories, names in os.walk(base):
        is_base = Path(directory) == base
        subdirectories[:] = [name for name in subdirectories if is_base and not _is_on_litefs(base / name)]
        yield from (Path(directory, name) for name in names)


def _is_on_litefs(path: Path) -> bool:
    return sys.platform == "linux" and is_mounted(path)


def _base_directory() -> Path:
    return Path(getattr(settings, "BASE_DIR", "")).resolve()
