"""The machines' settings for a server that only reads. With LITEFS_COPY_PATH, it uses the copies in that directory."""

import os
from importlib import import_module
from pathlib import Path
from typing import Any

from litefs_django.deploy import layout
from litefs_django.system.paths import exists


def _with_copy(database: dict[str, Any]) -> dict[str, Any]:
    """Return an entry of DATABASES that reads the database's copy, if there is one."""
    directory = os.environ.get("LITEFS_COPY_PATH")
    if directory and database.get("NAME"):
        # A deploy copies only the databases that will change. The others are read from the mount.
        copy = Path(directory, Path(database["NAME"]).name)
        if exists(copy):
            return {**database, "LITEFS_COPY": copy}
    return dict(database)


_site = {name: value for name, value in vars(import_module(layout.SETTINGS_MODULE)).items() if name.isupper()}
globals().update(_site)

MIDDLEWARE = [
    "litefs_django.deploy.on_machine.reader_middleware.ReadOnlyMiddleware",
    *(name for name in _site["MIDDLEWARE"] if name != "litefs_django.middleware.LiteFSMiddleware"),
]
DATABASES = {alias: _with_copy(database) for alias, database in _site["DATABASES"].items()}
