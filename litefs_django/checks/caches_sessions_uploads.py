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

from django.apps import apps
from django.conf import settings
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache
from django.core.checks import CheckMessage, Error, Warning
from django.utils.module_loading import import_string

from litefs_django.checks.base import also_check, check, cluster_settings
from litefs_django.checks.setups import Setup, current_setup, has_reads, is_shared, nodes_litefs
from litefs_django.checks.storages import local_storages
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


@also_check("project", cluster_settings, deploy=True)
def cache_warnings(*, has_one_node: bool = False) -> Iterator[CheckMessage]:
    """Warn about local caches that the site uses (W004). If one node runs all views, only about those of a process."""
    has_one_node = has_one_node or not has_reads()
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
        return "stores sessions in local files, so a change of the primary logs all users out."
    alias = settings.SESSION_CACHE_ALIAS
    owner = _owner(has_one_node)
    is_local = alias in _local_caches(has_one_node)
    is_in_process = alias in _local_caches(has_one_node=True)
    if issubclass(store, cached_db.SessionStore) and (is_in_process or (has_reads() and not has_one_node)):
        # A replica that has not received the logout yet reads the session, and stores it in the cache again.
        return "caches sessions: users who log out can stay logged in."
    if issubclass(store, cache.SessionStore) and is_local:
        where = f'CACHES["{alias}"], which is local to each {owner}'
        return f"stores sessions in {where}: users are logged in on one {owner} only."
    return ""
