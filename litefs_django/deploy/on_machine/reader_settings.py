"""The machines' settings for a server that only reads. With LITEFS_COPY_PATH, it uses the copies in that directory."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import Any

from litefs_django._litefs.system.paths import exists
from litefs_django.deploy import layout

_module = import_module(layout.SETTINGS_MODULE)
_site: dict[str, Any] = {name: value for name, value in vars(_module).items() if name.isupper()}
globals().update(_site)

MIDDLEWARE = [
    "litefs_django.forwarding.read_only.ReadOnlyMiddleware",
    *(name for name in _site["MIDDLEWARE"] if name != "litefs_django.middleware.LiteFSMiddleware"),
]

DATABASES = {alias: dict(database) for alias, database in _site["DATABASES"].items()}
if _directory := os.environ.get("LITEFS_COPY_PATH"):
    for _database in DATABASES.values():
        if not _database.get("NAME"):
            continue
        # A deploy copies only the databases that will change. The others are read from the mount.
        _copy = Path(_directory, Path(_database["NAME"]).name)
        if exists(_copy):
            _database["LITEFS_COPY"] = _copy
