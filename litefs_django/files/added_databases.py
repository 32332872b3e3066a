"""The databases that a site adds at run time, such as a tenant's. A command does not have them in `connections`."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import ConnectionHandler

from litefs_django.conf import site_conf
from litefs_django.conf.settings import DIRECTORIES_DATABASE
from litefs_django.litefs.sqlite_header import SQLITE_MAGIC


def find_added() -> list[Path]:
    """Return the databases in MOUNT_PATH that have no alias; without LiteFS, those in BASE_DIR.

    Raise MountError or OSError if the list may be incomplete.
    """
    names = site_conf.database_files().values()
    if site_conf.databases() and not names:  # a test, whose databases are in memory
        return []
    if not site_conf.is_enabled_in_settings():
        known = {site_conf.plain_file_path(name) for name in names}
        beside = sorted(site_conf.in_base_directory("").iterdir())
        return [path for path in beside if path not in known and _is_database(path)]

    # Windows cannot import this module.
    from litefs_django.litefs.mount import LiteFSMount

    mount = LiteFSMount(site_conf.get_settings().mount_path)
    added = mount.database_names() - {Path(name).name for name in names} - {DIRECTORIES_DATABASE.name}
    return [mount.mount_path / name for name in sorted(added)]


def _is_database(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC


@contextmanager
def temporary_alias(path: Path) -> Iterator[str]:
    """Yield an alias for one of these databases. Close it afterwards, because a site may have thousands."""
    alias = str(path.absolute())
    # The site's own ENGINE may load extensions that this database needs, too.
    engine = next((database["ENGINE"] for database in site_conf.databases().values()), site_conf.ENGINE)
    handler = ConnectionHandler({DEFAULT_DB_ALIAS: {}, alias: {"ENGINE": engine, "NAME": path.name}})
    connections[alias] = handler[alias]
    try:
        with closing(connections[alias]):
            yield alias
    finally:
        del connections[alias]
