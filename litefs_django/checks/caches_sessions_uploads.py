"""Checks for caches, sessions and uploads that each node keeps to itself.

`litefs_check --site` gives the same warnings before the site has a cluster.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import import_module
from itertools import count, islice
from pathlib import Path
from types import ModuleType

from django.apps import apps
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends import file as file_sessions
from django.core.cache.backends.filebased import FileBasedCache
from django.core.cache.backends.locmem import LocMemCache
from django.core.checks import CheckMessage, Error, Warning
from django.utils.module_loading import import_string

from litefs_django.checks.base import also_check, check, cluster_settings, data_node_settings
from litefs_django.checks.setups import Setup, current_setup, has_reads, is_shared, nodes_litefs
from litefs_django.checks.storages import file_fields, local_storages
from litefs_django.checks.uses import cache_user
from litefs_django.conf import media_root
from litefs_django.conf.directories import is_on_network, real_shared_path
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.ipc import shared_mounts

_FILES_APP = "litefs_django.files"
_MAX_LISTED = 10  # files in a message
_IF_SHARED = 'If the nodes already share the files, silence "litefs_django.W006".'
_KEEP_LOCAL = 'To leave MEDIA_ROOT as it is, add {"MEDIA_ROOT": None} to LITEFS["SHARED_DIRECTORIES"].'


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
        hint = (
            "Use 'django.contrib.sessions.backends.db', with 'django.contrib.sessions' in INSTALLED_APPS. Or use "
            "'django.contrib.sessions.backends.cache' with a cache that all nodes share."
        )
        if current_setup() is Setup.BEFORE_DEPLOY and file_sessions.__name__ == settings.SESSION_ENGINE:
            hint = "Change nothing here: litefs_deploy keeps the sessions in the database."
        yield Warning(f"SESSION_ENGINE: {settings.SESSION_ENGINE!r} {problem}", hint=hint, id="litefs_django.W005")


@also_check("project", cluster_settings, deploy=True)
def upload_warnings() -> Iterator[CheckMessage]:
    """Warn about storages whose files only one node may have (W006), unless a node does not even start with them."""
    for message, is_certain in _unshared_storages():
        if not (is_certain and _refuses_unshared_uploads()):
            message.hint = f"{message.hint} {_IF_SHARED}"
            yield message


@check("project", data_node_settings, deploy=True)
def check_uploads(configured: LiteFSSettings) -> Iterator[CheckMessage]:
    """Report uploads that the next primary would lack (E062), and files that the mount would hide (E063)."""
    if _refuses_unshared_uploads():
        for message, is_certain in _unshared_storages():
            if is_certain and not message.is_silenced():
                yield Error(message.msg, hint=f"{message.hint} {_IF_SHARED}", id="litefs_django.E062")
    if media_root.is_shared_by_default(nodes_litefs()):
        root = real_shared_path(Path(os.path.abspath(settings.MEDIA_ROOT)))
        problems = [] if shared_mounts.is_mounted(root) else list(islice(_unfit_files(root), _MAX_LISTED))
        if problems:
            yield Error(
                f"MEDIA_ROOT becomes a shared directory, which would hide these: {'; '.join(problems)}.",
                hint=f"Move or rename them. {_KEEP_LOCAL}",
                id="litefs_django.E063",
            )


def _refuses_unshared_uploads() -> bool:
    """Return True on a node with data, in a cluster that is set up by hand. A deploy has its own checks."""
    return bool(data_node_settings() and cluster_settings()) and current_setup() is Setup.BY_HAND


def _unshared_storages() -> Iterator[tuple[CheckMessage, bool]]:
    """Yield a warning for each storage outside of the shared directories, and True if it certainly loses uploads."""
    keys = _free_directory_names()
    entries: dict[Path, str] = {}  # so that two storages in one directory get the same hint
    setup = current_setup()
    litefs = nodes_litefs()
    of_uploads = [field.storage for field in file_fields()]
    for name, storage in local_storages().items():
        path = Path(os.path.abspath(storage.location))
        is_in_media_root = path.is_relative_to(os.path.abspath(settings.MEDIA_ROOT or ""))
        if is_in_media_root and media_root.is_kept_local(litefs):
            continue
        if setup is not Setup.OWN_LITEFS and is_shared(path):
            continue
        if setup.uses_deploy:
            fix = "Change nothing here: litefs_deploy shares the uploads, or prints the lines that do."
        elif setup is Setup.OWN_LITEFS:
            fix = "Let the nodes share the files: use DatabaseStorage (see 'Files' in the documentation), or a bucket."
        elif not storage.base_location:
            fix = "Give the uploads a directory of their own: set MEDIA_ROOT, and move them there."
        elif reason := media_root.obstacle(path, litefs):
            fix = f"The nodes cannot share {path}, which {reason}. Give the uploads a directory of their own."
        else:
            if path not in entries:
                entries[path] = f'"{next(keys)}": {_as_code(path)}'
            fix = f'Let the nodes share its directory: add {{{entries[path]}}} to LITEFS["SHARED_DIRECTORIES"].'
        backend = f"{storage.__class__.__module__}.{storage.__class__.__qualname__}"
        warning = Warning(
            f"{name}: {backend!r} stores an upload only on the node that receives it. LiteFS replicates databases, not "
            "files.",
            hint=fix,
            id="litefs_django.W006",
        )
        # Other entries of STORAGES often have files that each node creates for itself, such as compiled styles.
        has_uploads = name == 'STORAGES["default"]' or storage in of_uploads
        yield warning, has_uploads and not is_on_network(path)


def _unfit_files(root: Path) -> Iterator[str]:
    """Yield a text for each entry of a local directory that a shared one cannot have."""
    for parent, directories, files in os.walk(root):
        for name in (*directories, *files):
            path = Path(parent, name)
            if name != name.encode(errors="replace").decode():
                yield f"{str(path)!a} (its name is not UTF-8)"
            elif name in directories and not path.resolve().is_relative_to(root):
                yield f"{path} (a link to a directory outside)"
            elif name in files and path.lstat().st_size > shared_mounts.MAX_FILE_SIZE:
                yield f"{path} (larger than 1 GiB)"
        # The mount would hide a network's disk, and copy all its files.
        for name in [name for name in directories if os.path.ismount(Path(parent, name))]:
            directories.remove(name)
            yield f"{Path(parent, name)} (another file system)"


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
    for number in count(2):  # the first name belongs to MEDIA_ROOT
        name = f"{media_root.NAME}{number}"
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


def _uses_sessions(engine: ModuleType) -> bool:
    """Return True if SESSION_ENGINE is this module of Django, or extends it. Only some engines need the app."""
    try:
        store = import_module(settings.SESSION_ENGINE).SessionStore
    except ImportError, AttributeError:  # Django reports it
        return False
    return isinstance(store, type) and issubclass(store, engine.SessionStore)


def _is_local(directory: str | Path | None) -> bool:
    return not directory or not (is_shared(directory) or is_on_network(Path(directory).absolute()))


def has_local_session_files() -> bool:
    """Return True if each session is a file that only one node has."""
    return _uses_sessions(file_sessions) and _is_local(settings.SESSION_FILE_PATH)


def has_sessions_in_local_file_cache() -> bool:
    """Return True if the sessions are only in a FileBasedCache that the nodes do not share."""
    alias = settings.SESSION_CACHE_ALIAS
    if not _uses_sessions(cache_sessions) or alias not in find_caches(FileBasedCache):
        return False
    return _is_local(settings.CACHES[alias].get("LOCATION"))


def _session_problem(has_one_node: bool) -> str:
    """Return the end of the sentence "SESSION_ENGINE ..."; "" if there is no problem."""
    if has_local_session_files() and not has_one_node:
        return "stores sessions in local files: a change of the primary logs users out, and can undo a logout."
    alias = settings.SESSION_CACHE_ALIAS
    owner = _owner(has_one_node)
    is_local = alias in _local_caches(has_one_node)
    is_in_process = alias in _local_caches(has_one_node=True)
    if _uses_sessions(cached_db) and (is_in_process or (has_reads() and not has_one_node)):
        # A replica that has not received the logout yet reads the session, and stores it in the cache again.
        return "caches sessions: users who log out can stay logged in."
    if _uses_sessions(cache_sessions) and is_local:
        where = f'CACHES["{alias}"], which is local to each {owner}'
        return f"stores sessions in {where}: users are logged in on one {owner} only."
    return ""
