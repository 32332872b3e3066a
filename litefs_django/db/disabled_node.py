"""Keeps a process with LITEFS["ENABLED"] False from using a plain file in place of a node's database.

That happens to a command in a shell that lacks the service's variables, if ENABLED is `not DEBUG`.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from litefs_django.conf import site_conf

CHECK_ID = "litefs_django.W025"
ENABLE_HINT = 'On a node, LITEFS["ENABLED"] must be True. If it is "not DEBUG", set DEBUG = False.'


def describe_replacement(alias: str, database: Mapping[str, Any]) -> str:
    """Return a message if this entry of DATABASES would be on this machine's LiteFS with ENABLED, otherwise ""."""
    if site_conf.is_in_memory(database) or site_conf.is_test_run():
        return ""
    name = database.get("NAME") or ""
    mount_path = getattr(settings, "LITEFS", {}).get("MOUNT_PATH", "/litefs")
    # An absolute NAME replaces the mount's path.
    found = site_conf.files_on_mounts({alias: {"NAME": Path(str(mount_path), name)}})
    path = found.get(alias) or _find_stored(name)
    if path is None:
        return ""
    return (
        f'DATABASES["{alias}"]: {str(path)!r} is on LiteFS, but LITEFS["ENABLED"] is False. So this process '
        f"would use {str(site_conf.plain_file_path(name))!r} as a plain SQLite file, which the site never sees."
    )


def _find_stored(name: str | Path) -> Path | None:
    """Return the directory in which a node keeps the database, also while it is stopped; None without one."""
    litefs = getattr(settings, "LITEFS", {})
    if "NODES" not in litefs and os.path.exists(site_conf.plain_file_path(name)):
        # A developer has tried a single node beside the usual file. A server has none: see E070.
        return None
    path = Path(str(litefs.get("DATA_PATH", "/var/lib/litefs")), "dbs", Path(name).name)
    return path if os.path.isdir(path) else None


def plain_path(alias: str, database: Mapping[str, Any]) -> Path:
    """Return the file of a database while LiteFS is disabled.

    Raise ImproperlyConfigured on a node, or if Django's own backend would open other data.
    """
    message = describe_replacement(alias, database)
    if message and CHECK_ID not in settings.SILENCED_SYSTEM_CHECKS:
        raise ImproperlyConfigured(f"({CHECK_ID}) {message} {ENABLE_HINT}")
    name = database["NAME"]
    place = f'DATABASES["{alias}"]["NAME"]'
    files = site_conf.plain_files_with_data(name)
    if len(files) > 1:
        raise ImproperlyConfigured(
            f"{place}: {str(name)!r} can mean {str(files[0])!r} in BASE_DIR, or {str(files[1])!r} in the working "
            "directory. Both have data. Move the wrong one away, or run the command in BASE_DIR."
        )
    if not files and str(name).startswith("file:"):
        raise ImproperlyConfigured(f"{place}: {name!r} is a URI, which this ENGINE cannot open. Write the file's path.")
    return site_conf.plain_file_path(name)
