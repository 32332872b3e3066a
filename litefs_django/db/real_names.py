"""Makes NAME the path of the file that the backend opens, as it is with Django's own backend.

A site's code may open NAME itself, for example to make a backup. With a bare file name, SQLite would create an empty
database in the working directory, and report no error.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from litefs_django.conf import site_conf, validators
from litefs_django.db.disabled_node import plain_path


def resolve_names() -> None:
    """Replace NAME in each entry of DATABASES that has this app's ENGINE. Connections share these entries."""
    for alias, database in site_conf.databases().items():
        resolve_name(alias, database)


def resolve_name(alias: str, database: dict[str, Any]) -> None:
    """Replace NAME in one entry. Leave an invalid one as it is, because the checks and the backend report it."""
    name = database.get("NAME")
    if not name or not isinstance(name, (str, Path)):
        return
    # A test runner replaces NAME itself.
    if site_conf.is_in_memory(database) or site_conf.is_test_run():
        return
    path = _find_file(alias, database)
    if path is None or path == Path(name):
        return
    if alias == DEFAULT_DB_ALIAS:
        _keep_huey_name(str(name))
    database["NAME"] = path if isinstance(name, Path) else str(path)


def _find_file(alias: str, database: Mapping[str, Any]) -> Path | None:
    if copy := database.get("LITEFS_COPY"):
        return Path(copy)
    if not site_conf.is_enabled_in_settings():
        try:
            return plain_path(alias, database)
        except ImproperlyConfigured:
            return None
    # Not the validated settings: they may need the site's models, which are not loaded yet.
    litefs = getattr(settings, "LITEFS", {})
    if not isinstance(litefs, Mapping) or validators.database_name_problem(str(database["NAME"])):
        return None
    try:
        mount_path = validators.directory(litefs.get("MOUNT_PATH", "/litefs"))
    except TypeError, ValueError:
        return None
    return Path(mount_path, database["NAME"])


def _keep_huey_name(name: str) -> None:
    """Keep the default name of Huey's queue, which is NAME. Under another name, its stored tasks would never run.

    The path also differs between nodes with their own MOUNT_PATH.
    """
    huey = getattr(settings, "HUEY", None)
    if isinstance(huey, dict):
        huey.setdefault("name", name)
    elif huey is None and "huey.contrib.djhuey" in settings.INSTALLED_APPS:
        # Without the setting, Huey ignores DEBUG.
        settings.HUEY = {"name": name, "immediate": False}
