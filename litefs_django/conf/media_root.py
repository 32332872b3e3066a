"""Decides whether the nodes share MEDIA_ROOT although LITEFS["SHARED_DIRECTORIES"] does not list it."""

import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.files.storage import FileSystemStorage, Storage, storages
from django.utils.module_loading import import_string

from litefs_django.conf.directories import has_only_data, is_in_any, is_on_network, real_shared_path
from litefs_django.conf.settings import DIRECTORIES_DATABASE, LiteFSSettings

NAME = "media"  # of the shared directory; earlier manuals have suggested it, so those sites can drop their entry
LOCAL = "MEDIA_ROOT"  # SHARED_DIRECTORIES has None for this key if MEDIA_ROOT must not be shared
SHARES_MEDIA_ROOT = "LITEFS_SHARES_MEDIA_ROOT"  # a setting, from deploy/node_settings.py
_DEFAULTS = {field.name.upper(): field.default for field in fields(LiteFSSettings)}

_waits_for_models = True


def stop_waiting_for_models() -> None:
    """Decide now. This process runs a command in the middle of loading the site, and never loads the rest."""
    global _waits_for_models
    _waits_for_models = False


def is_on_disk(alias: str, *, if_unknown: bool = False) -> bool:
    """Return True if this entry of STORAGES is a FileSystemStorage. Its BACKEND may be a function or a lazy object."""
    with suppress(Exception):  # Django reports it
        backend = import_string(settings.STORAGES[alias]["BACKEND"])
        if isinstance(backend, type) and issubclass(backend, Storage):
            return issubclass(backend, FileSystemStorage)  # creating another kind may open a connection
        return isinstance(storages[alias], FileSystemStorage)
    return if_unknown


def with_default(litefs: Any) -> Any:
    """Return the setting LITEFS with the complete SHARED_DIRECTORIES. Leave an invalid value to the parser."""
    listed = litefs.get("SHARED_DIRECTORIES", {}) if isinstance(litefs, Mapping) else None
    if not isinstance(listed, Mapping):
        return litefs
    if is_kept_local(litefs):
        return {**litefs, "SHARED_DIRECTORIES": {name: path for name, path in listed.items() if name != LOCAL}}
    if is_shared_by_default(litefs):
        return {**litefs, "SHARED_DIRECTORIES": {**listed, NAME: os.path.abspath(settings.MEDIA_ROOT)}}
    return litefs


def is_kept_local(litefs: Mapping[str, Any]) -> bool:
    listed = litefs.get("SHARED_DIRECTORIES")
    return isinstance(listed, Mapping) and LOCAL in listed and listed[LOCAL] is None


def is_shared_by_default(litefs: Mapping[str, Any]) -> bool:
    if not settings.MEDIA_ROOT or hasattr(settings, SHARES_MEDIA_ROOT) or is_kept_local(litefs):
        return False
    if not _has_copies(litefs) or not _has_uploads_on_disk():
        return False
    root = Path(os.path.abspath(settings.MEDIA_ROOT))
    listed = listed_paths(litefs)
    is_name_free = NAME not in litefs.get("SHARED_DIRECTORIES", ())
    return is_name_free and not is_in_any(root, listed) and not is_on_network(root) and not obstacle(root, litefs)


def _has_uploads_on_disk() -> bool:
    """A storage's module may import models. site_conf.py reads the settings again when they are loaded."""
    if apps.models_ready:
        return is_on_disk("default")
    return not _waits_for_models and is_on_disk("default", if_unknown=True)  # a needless copy loses no file


def _has_copies(litefs: Mapping[str, Any]) -> bool:
    """Return True if litefs_run copies the site's data to other nodes or to a backup, or has shared files before."""
    if "NODES" in litefs:
        return True
    if litefs.get("PRIMARY_URL") or litefs.get("FORWARDING", "forward") != "forward":  # the site's own LiteFS
        return False
    if litefs.get("BACKUP") or litefs.get("SHARED_DIRECTORIES"):
        return True
    # The last node of a cluster must keep the files that the cluster has shared.
    data_path = litefs.get("DATA_PATH", _DEFAULTS["DATA_PATH"])
    return os.path.exists(f"{data_path}/dbs/{DIRECTORIES_DATABASE.name}")


def listed_paths(litefs: Mapping[str, Any]) -> list[Path]:
    """Return the valid paths in SHARED_DIRECTORIES."""
    listed = litefs.get("SHARED_DIRECTORIES")
    paths = listed.values() if isinstance(listed, Mapping) else ()
    return [Path(os.path.abspath(path)) for path in paths if isinstance(path, str | Path)]


def obstacle(directory: Path, litefs: Mapping[str, Any]) -> str:
    """Return the reason why a mount on this directory would hide or break something, or ""."""
    real = real_shared_path(directory)
    if not all(has_only_data(real, project) for project in _project_paths()):
        return "contains the project, or the files of other programs"
    node_paths = {
        'LITEFS["MOUNT_PATH"]': litefs.get("MOUNT_PATH", _DEFAULTS["MOUNT_PATH"]),
        'LITEFS["DATA_PATH"]': litefs.get("DATA_PATH", _DEFAULTS["DATA_PATH"]),
        'LITEFS["RUN_PATH"]': litefs.get("RUN_PATH"),
    }
    others = [*node_paths.items(), ("STATIC_ROOT", settings.STATIC_ROOT)]
    entries: Any = settings.STATICFILES_DIRS  # each is a path, or a prefix and a path
    sources = [entry[-1] if isinstance(entry, list | tuple) else entry for entry in entries]
    others += [("a directory of STATICFILES_DIRS", path) for path in sources]
    others += [("a shared directory", path) for path in listed_paths(litefs)]
    for name, given in others:
        if not given or not isinstance(given, str | Path):
            continue
        path = real_shared_path(Path(os.path.abspath(given)))
        if path.is_relative_to(real):
            return f"contains {name}"
        if name in node_paths and real.is_relative_to(path):
            return f"is in {name}"
    return ""


def _project_paths() -> Iterator[Path]:
    """Yield paths of the site's code. Not the working directory: all processes of a node must decide alike."""
    module = sys.modules.get(getattr(settings, "SETTINGS_MODULE", None) or "")
    for path in (getattr(module, "__file__", None), getattr(settings, "BASE_DIR", None), sys.prefix):
        if isinstance(path, str | Path):
            yield Path(path).resolve()
