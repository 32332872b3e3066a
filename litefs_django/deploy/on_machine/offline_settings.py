"""The machines' settings without LiteFS: the databases are plain files in the directory LITEFS_OFFLINE_PATH."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import Any

from litefs_django.deploy.isolation import guard, rules, services
from litefs_django.deploy.layout import REHEARSAL, SETTINGS_MODULE


def _load() -> dict[str, Any]:
    if REHEARSAL not in os.environ:
        return {name: value for name, value in vars(import_module(SETTINGS_MODULE)).items() if name.isupper()}
    # The migrations run again later, so they must not reach anything that the site uses.
    if rules.VARIABLE in os.environ:
        isolation = rules.Isolation.inherited()
    else:
        isolation = rules.Isolation(Path(os.environ["LITEFS_OFFLINE_PATH"]))
    site = guard.load_settings(isolation, SETTINGS_MODULE)
    return site | services.replaced_settings(isolation, site)


_site = _load()
globals().update(_site)

ONLINE_LITEFS = _site.get("LITEFS")
ONLINE_NAMES = {alias: database.get("NAME") for alias, database in _site["DATABASES"].items()}

LITEFS = {"ENABLED": False}
DATABASES = {alias: dict(database) for alias, database in _site["DATABASES"].items()}
_replicated = [it for it in DATABASES.values() if it.get("NAME") and not it["ENGINE"].startswith("django.")]
for _database in _replicated:
    _database["NAME"] = str(Path(os.environ["LITEFS_OFFLINE_PATH"], Path(_database["NAME"]).name))


def _connect(*args: Any, **kwargs: Any) -> Any:
    from litefs_django.deploy.on_machine.refusing import RefusingConnection  # its imports read the settings

    return RefusingConnection(*args, **kwargs)


if REHEARSAL in os.environ:
    for _database in _replicated:
        _database["OPTIONS"] = {**_database.get("OPTIONS", {}), "factory": _connect}
