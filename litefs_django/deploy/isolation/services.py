"""Replaces or blocks the services that Django uses: mail, caches, logs, storages and database servers.

Django is still loading the settings, so this module must not read `django.conf.settings`.
"""

import logging.config
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from litefs_django.deploy.isolation.real_paths import is_writing_mode
from litefs_django.deploy.isolation.rules import Isolated, Isolation, causes

_IN_MEMORY = "django.core.cache.backends.locmem.LocMemCache"
_LOCAL_STORAGES = ("django.core.files.storage.filesystem", "django.core.files.storage.memory", "litefs_django.")


def replaced_settings(isolation: Isolation, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with which an ordinary site needs nothing that its isolation refuses.

    Mail is discarded, or printed if the run has services.
    """
    mail = f"django.core.mail.backends.{'console' if isolation.has_services else 'dummy'}.EmailBackend"
    replaced: dict[str, Any] = {}
    if "MAILERS" in settings:
        replaced["MAILERS"] = {alias: {"BACKEND": mail} for alias in settings["MAILERS"]}
    else:
        replaced["EMAIL_BACKEND"] = mail
    if "CACHES" in settings:
        replaced["CACHES"] = {alias: _cache(isolation, cache) for alias, cache in settings["CACHES"].items()}
    for name in ("FILE_UPLOAD_TEMP_DIR", "SESSION_FILE_PATH"):
        if settings.get(name):
            replaced[name] = _own_directory(isolation, settings[name])
    return replaced


def _cache(isolation: Isolation, cache: dict[str, Any]) -> dict[str, Any]:
    if not isolation.has_services:
        return {"BACKEND": _IN_MEMORY}
    if cache.get("BACKEND", "").endswith(".FileBasedCache"):
        return {**cache, "LOCATION": _own_directory(isolation, cache.get("LOCATION", ""))}
    return cache


def _own_directory(isolation: Isolation, path: str) -> str:
    """Return the path if the run may write there. Otherwise, create its stand-in, and return that."""
    real = os.path.realpath(path)
    if isolation.may_write(real):
        return path
    os.makedirs(isolation.stand_in(real), exist_ok=True)
    return isolation.stand_in(real)


def skip_log_servers() -> None:
    """Let the site start without the handlers of LOGGING that connect before their first message."""
    configure = logging.config.DictConfigurator.configure_handler

    def configure_or_skip(self: logging.config.DictConfigurator, config: Any) -> logging.Handler:
        try:
            return configure(self, config)
        except Exception as error:
            if not any(isinstance(cause, Isolated) for cause in causes(error)):
                raise
            return logging.NullHandler()

    logging.config.DictConfigurator.configure_handler = configure_or_skip  # type: ignore[method-assign]


def refuse_database_servers(isolation: Isolation) -> None:
    """Refuse each database but SQLite. The guard would miss the driver: it connects in C, perhaps to a Unix socket."""
    from django.db.backends.base.base import BaseDatabaseWrapper

    connect = BaseDatabaseWrapper.connect

    def connect_to_file(self: BaseDatabaseWrapper) -> None:
        if self.vendor != "sqlite":
            isolation.refuse("service", f'it needs the database server of DATABASES["{self.alias}"]')
        connect(self)

    BaseDatabaseWrapper.connect = connect_to_file  # type: ignore[method-assign]


def is_outside_storage(kind: type) -> bool:
    """Return True unless this class is known to store files on the disk, in memory, or in the database."""
    return not any(base.__module__.startswith(_LOCAL_STORAGES) for base in kind.__mro__)


def protect_outside_storages(isolation: Isolation) -> None:
    """Make each outside storage read-only, also one that only a field or a view names."""
    from django.core.files.storage import Storage

    def get_attribute(storage: Storage, name: str) -> Any:
        value = object.__getattribute__(storage, name)
        if name in ("save", "_save", "delete", "open") and is_outside_storage(type(storage)):
            return partial(call_if_reading, type(storage), name, value)
        return value

    def call_if_reading(kind: type, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
        if name != "open" or is_writing_mode(mode):
            isolation.refuse("service", f"it changes a file in {kind.__name__}")
        return method(*args, **kwargs)

    Storage.__getattribute__ = get_attribute  # type: ignore[method-assign, assignment]
