"""Checks for caches, sessions and uploads that each node keeps to itself.

`litefs_check --site` gives the same warnings before the site has a cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache
from django.core.checks import CheckMessage, Warning, register
from django.core.files.storage import FileSystemStorage, default_storage, storages
from django.db.models import FileField
from django.utils.module_loading import import_string

from litefs_django.checks.base import TAG, node_count


@register(TAG, "litefs_project", deploy=True)
def check_caches(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about caches that nodes do not share (W004)."""
    return cache_warnings() if node_count() else []


@register(TAG, "litefs_project")
def check_sessions(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about sessions that nodes do not share, or may keep after a logout (W005)."""
    return session_warnings() if node_count() else []


@register(TAG, "litefs_project", deploy=True)
def check_uploads(app_configs: Sequence[AppConfig] | None, **kwargs: Any) -> list[CheckMessage]:
    """Warn about uploads that are stored on one node only (W006)."""
    return upload_warnings() if node_count() else []


def cache_warnings() -> list[CheckMessage]:
    return [
        Warning(
            f'CACHES["{alias}"]["BACKEND"]: {backend!r} is local to each node: the others do not see what it stores, '
            "counts or deletes.",
            hint="For shared data (throttling, locks), use Redis, Memcached or the database cache. If each node may "
            'have its own cache, because its keys change with the data, silence "litefs_django.W004".',
            id="litefs_django.W004",
        )
        for alias, backend in _local_caches().items()
    ]


def session_warnings() -> list[CheckMessage]:
    if not (problem := _session_problem()):
        return []
    return [
        Warning(
            f"SESSION_ENGINE: {settings.SESSION_ENGINE!r} {problem}",
            hint="Use 'django.contrib.sessions.backends.db', or 'django.contrib.sessions.backends.cache' with a cache "
            "that all nodes share.",
            id="litefs_django.W005",
        )
    ]


def upload_warnings() -> list[CheckMessage]:
    return [
        Warning(
            f"{name}: {storage!r} stores an upload only on the node that receives it. LiteFS replicates databases, not "
            "files.",
            hint="Use a storage that all nodes share (S3, or the database with litefs_django.files). If it writes to a "
            'shared directory, silence "litefs_django.W006".',
            id="litefs_django.W006",
        )
        for name, storage in _local_storages().items()
    ]


def _local_caches() -> dict[str, str]:
    """Return the BACKEND of each cache that nodes do not share, by alias."""
    return {alias: str(cache["BACKEND"]) for alias, cache in settings.CACHES.items() if _is_local_cache(cache)}


def _is_local_cache(cache: dict[str, Any]) -> bool:
    try:
        backend = import_string(cache["BACKEND"])
    except (ImportError, KeyError):
        # Django reports it.
        return False
    return isinstance(backend, type) and issubclass(backend, (LocMemCache, FileBasedCache))


def _session_problem() -> str:
    """Return the end of the sentence "SESSION_ENGINE ..."; "" if there is no problem."""
    if not apps.is_installed("django.contrib.sessions"):
        return ""
    from django.contrib.sessions.backends import cache, cached_db, file

    try:
        store = import_module(settings.SESSION_ENGINE).SessionStore
    except (ImportError, AttributeError):
        return ""
    if issubclass(store, file.SessionStore):
        return "stores sessions in local files, so users are logged in on one node only."
    if issubclass(store, cached_db.SessionStore):
        # A replica that has not received the logout yet reads the session, and stores it in the cache again.
        return "caches sessions: users who log out can stay logged in."
    alias = settings.SESSION_CACHE_ALIAS
    if issubclass(store, cache.SessionStore) and alias in _local_caches():
        where = f'CACHES["{alias}"], which is local to each node'
        return f"stores sessions in {where}: users are logged in on one node only."
    return ""


def _local_storages() -> dict[str, str]:
    """Return the class of each storage in the local file system, by the setting or the model field that uses it."""
    fields = {
        f"{field.model._meta.label}.{field.name}": field.storage
        for model in apps.get_models()
        for field in model._meta.get_fields()
        if isinstance(field, FileField)
    }
    aliases = [alias for alias, storage in settings.STORAGES.items() if alias != "staticfiles" and _is_local(storage)]
    # Every project has a default storage, but not every project has uploads.
    if "default" in aliases and not _has_media_directory() and default_storage not in fields.values():
        aliases.remove("default")
    found = {f'STORAGES["{alias}"]': storages[alias] for alias in aliases}
    for name, storage in fields.items():
        if storage is not default_storage and isinstance(storage, FileSystemStorage) and storage not in found.values():
            found[name] = storage
    return {name: f"{storage.__class__.__module__}.{storage.__class__.__qualname__}" for name, storage in found.items()}


def _is_local(storage: dict[str, Any]) -> bool:
    try:
        backend = import_string(storage["BACKEND"])
    except (ImportError, KeyError):
        # Django reports it.
        return False
    return isinstance(backend, type) and issubclass(backend, FileSystemStorage)


def _has_media_directory() -> bool:
    return bool(settings.MEDIA_ROOT or settings.STORAGES["default"].get("OPTIONS", {}).get("location"))
