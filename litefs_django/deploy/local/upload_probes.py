"""The requests with which the visit makes the site's own views deliver an upload.

A view's code only decides whether it is requested. checks/media_root.py judges what it does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import quote

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.db import DatabaseError

from litefs_django.checks.caches_sessions_uploads import file_fields
from litefs_django.deploy.review.app_checks import EXAMPLE
from litefs_django.deploy.review.routes import Route, site_routes

_USES_FILES = re.compile(r"MEDIA_|UPLOAD|FileResponse|^(serve|open|listdir|iterdir|r?glob)$|(?i:sendfile|^x-accel)")


def probes() -> Iterator[str]:
    """Yield URLs without a domain. This saves an upload in the temporary database."""
    rows = dict(_first_uploads())
    names = [*rows, default_storage.save(EXAMPLE, ContentFile(b"example"))]
    for name in names:
        yield re.sub("^(https?:)?//[^/]+", "", default_storage.url(name))
    for route in filter(_may_use_files, site_routes()):
        paths = dict.fromkeys(map(route.path_for, [*names, *rows.values(), "1"]))
        yield from (quote(path) for path in paths if path)


def _first_uploads() -> Iterator[tuple[str, str]]:
    """Yield the name of one file of each field, and the key of its row."""
    for field in file_fields():
        with suppress(DatabaseError):  # an unmanaged model may lack its table
            rows = field.model._base_manager.filter(**{f"{field.name}__gt": ""})
            for name, key in rows.values_list(field.name, "pk")[:1]:
                yield str(name), str(key)


def _may_use_files(route: Route) -> bool:
    codes = [each.__code__ for each in route.functions()]
    words = (word for code in codes for word in (*code.co_names, *code.co_consts) if isinstance(word, str))
    return "document_root" in route.options or any(map(_USES_FILES.search, words))
