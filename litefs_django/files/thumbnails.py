"""The files that thumbnail packages need, although no FileField refers to them."""

from __future__ import annotations

from glob import escape
from importlib.util import find_spec

from django.conf import settings


def patterns() -> list[str]:
    """Return fnmatch patterns for imagekit and sorl-thumbnail, which do not recreate a deleted thumbnail."""
    prefixes = {
        "imagekit": getattr(settings, "IMAGEKIT_CACHEFILE_DIR", "CACHE/images"),
        "sorl": getattr(settings, "THUMBNAIL_PREFIX", "cache/"),
    }
    # A site can use imagekit without its app, and import it only inside a view.
    return [f"{escape(str(prefix))}*" for name, prefix in prefixes.items() if find_spec(name)]
