"""Checks for packages that seem to work on LiteFS, but do not, and for untested versions."""

from collections.abc import Iterator

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning

from litefs_django.checks.base import also_check, cluster_settings, valid_settings
from litefs_django.checks.setups import has_reads, is_shared, nodes_litefs
from litefs_django.system.tested_versions import FIRST_UNTESTED, untested_packages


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


@also_check("project", valid_settings)
def version_warnings() -> Iterator[CheckMessage]:
    """Warn about each package whose internals may have changed since the tested versions (W026)."""
    for name, version in untested_packages().items():
        yield Warning(
            f"{name} {version}: litefs_django uses internals of this package, and is not tested with this version.",
            hint=f'Upgrade litefs_django, or require "{name}<{FIRST_UNTESTED[name]}".',
            id="litefs_django.W026",
        )
