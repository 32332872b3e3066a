"""Finds a site's file fields, and the storages that keep their files on the disk."""

import os
from pathlib import Path
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.files.storage import FileSystemStorage, default_storage, storages
from django.db.models import FileField

from litefs_django.conf.media_root import is_on_disk


def file_fields() -> list[FileField]:
    """Return the file fields of all models. A field that a model inherits from another table appears only once."""
    if not apps.models_ready:  # litefs_run starts before the models if one of them queries at import (db/loading.py)
        return []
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


def media_prefixes() -> dict[str, bool]:
    """Return the directory of each storage below MEDIA_ROOT, like "editor/", and True if MEDIA_URL serves its URLs."""
    root = Path(os.path.abspath(settings.MEDIA_ROOT or ""))
    found = {}
    for storage in disk_storages(with_thumbnails=True).values():
        if root in Path(storage.location).parents:
            prefix = f"{Path(storage.location).relative_to(root).as_posix()}/"
            found[prefix] = storage.base_url == f"{settings.MEDIA_URL}{prefix}"
    return found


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
