"""Checks for packages that seem to work on LiteFS, but do not."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning

from litefs_django.checks.base import also_check, cluster_settings, valid_settings
from litefs_django.checks.setups import has_reads, is_shared, nodes_litefs
from litefs_django.checks.uses import data_directories, read_source

# These patterns search source code. "^[^#\n]*" skips comments.
_SCHEDULER = re.compile(
    rb"^[^#\n]*\b((Background|AsyncIO|Gevent|Tornado|Twisted)Scheduler\(|schedule\.run_pending\(|Rocketry\()", re.M
)
_OWN_CONNECTION = re.compile(rb"^[^#\n]*\b(create_(async_)?engine|(sqlite3|aiosqlite|apsw)\.[cC]onnect\w*)\(", re.M)
_DATABASE_NAME = re.compile(rb"""^[^#\n]*\b(DATABASES|settings_dict)\b[\s\S]{0,300}?["']NAME["'][])]""", re.M)
_NOT_ON_NODES = re.compile(r"(^|/)(tests?|benchmarks|site-packages|node_modules|\.\w+)/|(^|/)tests?(_|\.)")
_NOT_IN_SERVER = re.compile(rf"(^|/)(management|migrations)/|{_NOT_ON_NODES.pattern}")


@also_check("project", cluster_settings, deploy=True)
def package_warnings() -> Iterator[CheckMessage]:
    """Warn about packages that need another setting with several nodes (docs/reference/packages.md)."""
    yield from maintenance_warnings()
    if not has_reads():
        return
    if getattr(settings, "DRF_API_LOGGER_DATABASE", False) and not nodes_litefs().get("WRITES"):
        yield Warning(
            "drf-api-logger: it saves records in a thread, which cannot write on a replica, so they are lost.",
            hint='Let the primary answer the API, for example with LITEFS["WRITES"] = ["/api/*"].',
            id="litefs_django.W018",
        )
    if apps.is_installed("cacheops") and getattr(settings, "CACHEOPS_ENABLED", True):
        yield Warning(
            "django-cacheops: a replica that lags can put rows back into Redis that the primary has just changed. All "
            "nodes then show the old rows until their timeout.",
            hint="Set CACHEOPS_ENABLED = False: each node has the database on its own disk. If old rows do no harm, "
            'silence "litefs_django.W019".',
            id="litefs_django.W019",
        )


def maintenance_warnings() -> Iterator[CheckMessage]:
    """Warn if django-maintenance-mode keeps its state on one node (W017)."""
    if apps.is_installed("maintenance_mode") and _has_local_maintenance_state():
        yield Warning(
            "django-maintenance-mode: its state is in a local file, so the mode changes on one node only.",
            hint='Set MAINTENANCE_MODE_STATE_BACKEND = "maintenance_mode.backends.CacheBackend", with a cache that all '
            "nodes share.",
            id="litefs_django.W017",
        )


def _has_local_maintenance_state() -> bool:
    backend = getattr(settings, "MAINTENANCE_MODE_STATE_BACKEND", "LocalFileBackend")
    path = getattr(settings, "MAINTENANCE_MODE_STATE_FILE_PATH", "")
    is_fixed = getattr(settings, "MAINTENANCE_MODE", None) is not None
    return str(backend).endswith("LocalFileBackend") and not is_fixed and not is_shared(path)


@also_check("project", valid_settings)
def dbbackup_warnings() -> Iterator[CheckMessage]:
    """Warn if the settings choose one of django-dbbackup's own connectors for SQLite (W015)."""
    connectors = getattr(settings, "DBBACKUP_CONNECTORS", {})
    chosen = [options.get("CONNECTOR", "") for options in connectors.values()]
    chosen += getattr(settings, "DBBACKUP_CONNECTOR_MAPPING", {}).values()
    if apps.is_installed("dbbackup") and any(path.startswith("dbbackup.db.sqlite.") for path in chosen):
        yield Warning(
            "django-dbbackup: with its own connectors for SQLite, dbrestore cannot restore a database on LiteFS.",
            hint="Remove the connector from the settings. litefs_django has one, which is the default.",
            id="litefs_django.W015",
        )


def scheduler_warnings() -> Iterator[CheckMessage]:
    """Warn about code that seems to start a scheduler in the server's processes (W016)."""
    if files := _find_modules(_SCHEDULER.search, _NOT_IN_SERVER):
        yield Warning(
            f"{', '.join(files)}: a scheduler that starts with the site runs its jobs in each process of each node. "
            "They run several times, and their writes fail on replicas.",
            hint='Start it in a management command that runs only on the primary (LITEFS_DEPLOY["WORKERS"], or '
            'litefs_run --on-primary). If you do, silence "litefs_django.W016".',
            id="litefs_django.W016",
        )


@also_check("project", valid_settings, deploy=True)
def own_connection_warnings() -> Iterator[CheckMessage]:
    """Warn about code that opens one of DATABASES without Django (W034)."""
    if files := _find_modules(_connects_by_name, _NOT_ON_NODES):
        yield Warning(
            f"{', '.join(files)}: this code seems to open a database by its NAME, without Django. On a node, it then "
            "uses another file, or its writes are neither forwarded nor confirmed.",
            hint='Use django.db.connection.cursor(). If that database is not on LiteFS, silence "litefs_django.W034".',
            id="litefs_django.W034",
        )


def _connects_by_name(source: bytes) -> bool:
    return b"NAME" in source and bool(_OWN_CONNECTION.search(source) and _DATABASE_NAME.search(source))


def _find_modules(matches: Callable[[bytes], object], excluded: re.Pattern[str]) -> list[str]:
    """Return the project's own modules whose source matches, also those that are not imported yet."""
    directories = {Path(app.path) for app in apps.get_app_configs() if not app.name.startswith(("django.", "litefs_"))}
    for name in (settings.WSGI_APPLICATION, getattr(settings, "ROOT_URLCONF", None)):
        if name and "litefs_" not in name:
            package = sys.modules.get(str(name).partition(".")[0])
            directories.update(map(Path, getattr(package, "__path__", ())))
    found: set[str] = set()
    for directory in directories:
        if not {"site-packages", "dist-packages"}.isdisjoint(directory.parts):
            continue
        found.update(str(path) for path in _modules_below(directory, excluded) if matches(read_source(path)))
    return sorted(found)


def _modules_below(root: Path, excluded: re.Pattern[str]) -> Iterator[Path]:
    data = data_directories()
    for directory, subdirectories, names in os.walk(root):
        relative = Path(directory).relative_to(root)
        subdirectories[:] = [
            name
            for name in subdirectories
            if os.path.abspath(root / relative / name) not in data and not excluded.search(f"{relative / name}/")
        ]
        for name in names:
            if name.endswith(".py") and not excluded.search((relative / name).as_posix()):
                yield root / relative / name
