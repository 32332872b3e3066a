"""Checks for caches, sessions and uploads that each node keeps to itself.

`litefs_check --site` gives the same warnings before the site has a cluster.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache
from django.core.checks import CheckMessage, Error, Warning
from django.core.files.storage import FileSystemStorage, Storage, default_storage, storages
from django.db.models import FileField
from django.utils.module_loading import import_string

from litefs_django._litefs.config.settings import LiteFSSettings
from litefs_django.checks.base import also_check, check, cluster_settings, valid_settings
from litefs_django.checks.configuration import engine_hint, other_sqlite_files
from litefs_django.checks.setups import SHARES_MEDIA_ROOT, Setup, current_setup, nodes_litefs
from litefs_django.checks.uses import cache_user

_FILES_APP = "litefs_django.files"


def _aliases_of_files_app() -> list[str]:
    entries = settings.STORAGES.items()
    return [alias for alias, entry in entries if entry.get("BACKEND", "").startswith(f"{_FILES_APP}.")]


@check("project", _aliases_of_files_app)
def check_files_app(aliases: list[str]) -> Iterator[CheckMessage]:
    """Report a storage of this package without the app that has its tables (E060)."""
    if not apps.is_installed(_FILES_APP):
        yield Error(
            f'STORAGES["{aliases[0]}"]: The storage needs the app {_FILES_APP}.',
            hint=f'Add "{_FILES_APP}" to INSTALLED_APPS.',
            id="litefs_django.E060",
        )


@check("project", valid_settings)
def check_shared_databases(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report an SQLite file in a shared directory (E061)."""
    for alias, database in other_sqlite_files().items():
        if is_shared(database["NAME"]):
            yield Error(
                f'DATABASES["{alias}"]["NAME"]: {str(database["NAME"])!r} is in a shared directory. SQLite cannot '
                "write there, because the nodes share only whole files, and no locks.",
                hint=f"{engine_hint(alias)} If each node may have its own data, move it to a local directory.",
                id="litefs_django.E061",
            )


@also_check("project", cluster_settings, deploy=True)
def cache_warnings(*, has_one_node: bool = False) -> Iterator[CheckMessage]:
    """Warn about local caches that the site uses (W004). With `has_one_node`, only about those of one process."""
    for alias, backend in _local_caches(has_one_node).items():
        user = cache_user(alias)
        if not user:
            continue
        yield Warning(
            f'CACHES["{alias}"]["BACKEND"]: {backend!r} is local to each {_owner(has_one_node)}: the others do not see '
            f"what it stores, counts or deletes. {user} uses this cache.",
            hint="For shared data (throttling, locks), use litefs_django.cache.DatabaseCache with createcachetable, or "
            "one Redis or Memcached for all nodes. "
            f"If each {_owner(has_one_node)} may have its own cache, because its keys change with the data, silence "
            '"litefs_django.W004".',
            id="litefs_django.W004",
        )


@also_check("project", cluster_settings)
def session_warnings(*, has_one_node: bool = False) -> Iterator[CheckMessage]:
    """Warn about sessions that only one node has (W005). With `has_one_node`, only about those of one process."""
    if problem := _session_problem(has_one_node):
        yield Warning(
            f"SESSION_ENGINE: {settings.SESSION_ENGINE!r} {problem}",
            hint="Use 'django.contrib.sessions.backends.db', or 'django.contrib.sessions.backends.cache' with a cache "
            "that all nodes share.",
            id="litefs_django.W005",
        )


@also_check("project", cluster_settings, deploy=True)
def upload_warnings() -> Iterator[CheckMessage]:
    """Warn about storages whose files only one node has (W006)."""
    keys = _free_directory_names()
    entries: dict[str, str] = {}  # by path, so that two storages in one directory get the same hint
    setup = current_setup()
    for name, storage in local_storages().items():
        if setup is not Setup.OWN_LITEFS and is_shared(storage.location):
            continue
        backend = f"{storage.__class__.__module__}.{storage.__class__.__qualname__}"
        path = os.path.abspath(storage.location)
        if setup.uses_deploy:
            fix = "Change nothing here: litefs_deploy shares the uploads, or prints the lines that do."
        elif setup is Setup.OWN_LITEFS:
            fix = "Let the nodes share the files: use DatabaseStorage (see 'Files' in the documentation), or a bucket."
        elif Path.cwd().is_relative_to(path):  # as without MEDIA_ROOT; a mount would hide the project
            fix = "Give the uploads a directory of their own, such as a MEDIA_ROOT, and run this check again."
        else:
            if path not in entries:
                entries[path] = f'"{next(keys)}": {_as_code(Path(path))}'
            fix = f'Let the nodes share its directory: add {{{entries[path]}}} to LITEFS["SHARED_DIRECTORIES"].'
        yield Warning(
            f"{name}: {backend!r} stores an upload only on the node that receives it. LiteFS replicates databases, not "
            "files.",
            hint=f'{fix} If they already do, silence "litefs_django.W006".',
            id="litefs_django.W006",
        )


def _as_code(path: Path) -> str:
    """Return an expression for the settings. The nodes may have the project in another place than this computer."""
    if path == Path(settings.MEDIA_ROOT or ""):
        return "MEDIA_ROOT"
    base = getattr(settings, "BASE_DIR", None)
    if isinstance(base, Path) and path.is_relative_to(base):
        return f"BASE_DIR / {json.dumps(path.relative_to(base).as_posix())}"
    return json.dumps(str(path))


def _free_directory_names() -> Iterator[str]:
    """Yield the names that LITEFS["SHARED_DIRECTORIES"] lacks, so that a hint replaces no entry."""
    shared = nodes_litefs().get("SHARED_DIRECTORIES")
    for number in count(1):
        name = "media" if number == 1 else f"media{number}"
        if not isinstance(shared, Mapping) or name not in shared:
            yield name


def _owner(has_one_node: bool) -> str:
    return "process" if has_one_node else "node"


def _local_caches(has_one_node: bool) -> dict[str, str]:
    """Return the BACKEND of each alias in CACHES that keeps its entries on one machine, or in one process."""
    return find_caches(LocMemCache) if has_one_node else find_caches(LocMemCache, FileBasedCache)


def find_caches(*classes: type) -> dict[str, str]:
    """Return the BACKEND of each alias in CACHES that extends one of these classes."""
    found = {}
    for alias, entry in settings.CACHES.items():
        with suppress(ImportError, KeyError):  # Django reports it
            backend = import_string(entry["BACKEND"])
            if isinstance(backend, type) and issubclass(backend, classes):
                found[alias] = str(entry["BACKEND"])
    return found


def _session_problem(has_one_node: bool) -> str:
    """Return the end of the sentence "SESSION_ENGINE ..."; "" if there is no problem."""
    if not apps.is_installed("django.contrib.sessions"):
        return ""
    from django.contrib.sessions.backends import cache, cached_db, file

    try:
        store = import_module(settings.SESSION_ENGINE).SessionStore
    except (ImportError, AttributeError):
        return ""
    if issubclass(store, file.SessionStore) and not has_one_node:
        return "stores sessions in local files, so users are logged in on one node only."
    alias = settings.SESSION_CACHE_ALIAS
    owner = _owner(has_one_node)
    is_local = alias in _local_caches(has_one_node)
    if issubclass(store, cached_db.SessionStore) and (is_local or not has_one_node):
        # A replica that has not received the logout yet reads the session, and stores it in the cache again.
        return "caches sessions: users who log out can stay logged in."
    if issubclass(store, cache.SessionStore) and is_local:
        where = f'CACHES["{alias}"], which is local to each {owner}'
        return f"stores sessions in {where}: users are logged in on one {owner} only."
    return ""


def is_on_disk(alias: str) -> bool:
    """Return True if this entry of STORAGES is a FileSystemStorage. Its BACKEND may be a function or a lazy object."""
    with suppress(Exception):  # Django reports it
        backend = import_string(settings.STORAGES[alias]["BACKEND"])
        if isinstance(backend, type) and issubclass(backend, Storage):
            return issubclass(backend, FileSystemStorage)  # creating another kind may open a connection
        return isinstance(storages[alias], FileSystemStorage)
    return False


def file_fields() -> list[FileField]:
    """Return the file fields of all models. A field that a model inherits from another table appears only once."""
    return [field for model in apps.get_models() for field in model._meta.local_fields if isinstance(field, FileField)]


def local_storages() -> dict[str, Any]:
    """Return each storage in the local file system, by the setting or the model field that uses it."""
    fields = {f"{field.model._meta.label}.{field.name}": field.storage for field in file_fields()}
    aliases = [alias for alias in settings.STORAGES if alias != "staticfiles" and is_on_disk(alias)]
    # Every project has a default storage, but not every project has uploads.
    default: Any = storages["default"] if "default" in aliases else None
    if default is not None and not default.base_location and default_storage not in fields.values():
        aliases.remove("default")
    found = {f'STORAGES["{alias}"]': storages[alias] for alias in aliases}
    for name, storage in fields.items():
        if storage is not default_storage and isinstance(storage, FileSystemStorage) and storage not in found.values():
            found[name] = storage
    return found


def is_shared(path: str | Path) -> bool:
    """Return True for a path in one of LITEFS["SHARED_DIRECTORIES"]."""
    named = nodes_litefs().get("SHARED_DIRECTORIES")
    roots = [entry for entry in named.values() if isinstance(entry, str | Path)] if isinstance(named, Mapping) else []
    return any(Path(os.path.realpath(path)).is_relative_to(os.path.realpath(root)) for root in roots)


def media_prefixes() -> dict[str, bool]:
    """Return the directory of each storage below MEDIA_ROOT, like "editor/", and True if MEDIA_URL serves its URLs."""
    root = Path(os.path.abspath(settings.MEDIA_ROOT))
    found = {}
    for storage in disk_storages(with_thumbnails=True).values():
        if root in Path(storage.location).parents:
            prefix = f"{Path(storage.location).relative_to(root).as_posix()}/"
            found[prefix] = storage.base_url == f"{settings.MEDIA_URL}{prefix}"
    return found


def uploads_directory() -> Path | None:
    """Return MEDIA_ROOT if these settings are those of a deployed site or a local node that shares it."""
    return Path(os.path.abspath(settings.MEDIA_ROOT)) if getattr(settings, SHARES_MEDIA_ROOT, False) else None


def disk_storages(*, with_thumbnails: bool = False) -> dict[str, Any]:
    """Return `local_storages`, and those of fields that choose among several storages, as django-filer's does."""
    found = local_storages() | _further_storages("storages")
    if with_thumbnails:
        # django-filer uses the same names for these: "public" and "private".
        found |= {f"thumbnails of {name}": storage for name, storage in _further_storages("thumbnail_storages").items()}
    return found


def _further_storages(attribute: str) -> dict[str, FileSystemStorage]:
    found = {}
    for field in file_fields():
        choices = getattr(field, attribute, None)
        if not isinstance(choices, dict):
            continue
        for name, storage in choices.items():
            if isinstance(storage, FileSystemStorage) and storage is not field.storage:
                found[f"{field} ({name})"] = storage
    return found
