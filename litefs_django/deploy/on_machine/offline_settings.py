"""The machines' settings without LiteFS: the databases are plain files in the directory LITEFS_OFFLINE_PATH.

The checks, BUILD, the rehearsal and the tasks on exported databases use this module as DJANGO_SETTINGS_MODULE.
"""

import os
from importlib import import_module
from pathlib import Path
from typing import Any

from litefs_django.deploy.isolation import guard, rules, services
from litefs_django.deploy.layout import REHEARSAL, SETTINGS_MODULE
from litefs_django.deploy.node_settings import like


def _load() -> dict[str, Any]:
    """Return the machines' settings. For a rehearsal, load them in isolation, and replace their services."""
    if REHEARSAL not in os.environ:
        return {name: value for name, value in vars(import_module(SETTINGS_MODULE)).items() if name.isupper()}
    # The migrations run again later, so they must not reach anything that the site uses.
    isolation = rules.Isolation.inherited()
    site = guard.load_settings(isolation, SETTINGS_MODULE)
    return site | services.replaced_settings(isolation, site)


def _connect(*args: Any, **kwargs: Any) -> Any:
    """Open a connection, as the `factory` of sqlite3.connect()."""
    from litefs_django.deploy.on_machine.refusing import RefusingConnection  # its imports read the settings

    return RefusingConnection(*args, **kwargs)


def _as_offline(online: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an entry of DATABASES. If the database is replicated, the copy uses a plain file."""
    database = dict(online)
    if not database.get("NAME") or database["ENGINE"].startswith("django."):
        return database
    file_name = Path(database["NAME"]).name
    database["NAME"] = like(database["NAME"], str(Path(os.environ["LITEFS_OFFLINE_PATH"], file_name)))
    if REHEARSAL in os.environ:
        database["OPTIONS"] = {**database.get("OPTIONS", {}), "factory": _connect}
    return database


_site = _load()
globals().update(_site)

# The replaced values, for code that describes or imitates the deployed site.
ONLINE_LITEFS = _site.get("LITEFS")
ONLINE_NAMES = {alias: database.get("NAME") for alias, database in _site["DATABASES"].items()}

LITEFS = {"ENABLED": False}
DATABASES = {alias: _as_offline(database) for alias, database in _site["DATABASES"].items()}

if REHEARSAL in os.environ:
    MIDDLEWARE = ["litefs_django.deploy.on_machine.admin_visit.login_middleware", *_site.get("MIDDLEWARE", ())]
