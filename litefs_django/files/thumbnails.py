"""The files that thumbnail packages need, although no FileField refers to them."""

from __future__ import annotations

from glob import escape
from importlib.util import find_spec

from django.apps import apps
from django.conf import settings
from django.db.models import Model


def patterns() -> list[str]:
    """Return fnmatch patterns for imagekit and sorl-thumbnail, which do not recreate a deleted thumbnail."""
    prefixes = {
        "imagekit": getattr(settings, "IMAGEKIT_CACHEFILE_DIR", "CACHE/images"),
        "sorl": getattr(settings, "THUMBNAIL_PREFIX", "cache/"),
    }
    # A site can use imagekit without its app, and import it only inside a view.
    return [f"{escape(str(prefix))}*" for name, prefix in prefixes.items() if find_spec(name)]


def name_columns() -> list[tuple[type[Model], str]]:
    """Return the models that list files in a field other than a FileField, with the name of that field."""
    return [(model, "name") for model in apps.get_models() if model._meta.label == "easy_thumbnails.Thumbnail"]
