"""The names that a new upload must not get, because someone may have their signed URL. See DESIGN.md."""

from __future__ import annotations

from contextvars import ContextVar

from django.db import connections, router

from litefs_django.db.handed_out.upload_names import marker
from litefs_django.files.models import MediaFile

# The name that the site's code has last deleted or found missing. A file that it then saves there is a replacement.
_cleared: ContextVar[str | None] = ContextVar("cleared", default=None)


def mark(name: str) -> None:
    MediaFile.objects.bulk_create([MediaFile(name=marker(name))], ignore_conflicts=True)


def is_marked(name: str) -> bool:
    return MediaFile.objects.filter(name=marker(name)).exists()


def may_be_rolled_back() -> bool:
    """Return True inside a transaction of the site. Its rollback would free a name without leaving a marker."""
    connection = connections[router.db_for_write(MediaFile)]
    if not connection.in_atomic_block:
        return not connection.get_autocommit()
    return not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


def expect_replacement(name: str) -> None:
    _cleared.set(name)


def is_replacement(name: str) -> bool:
    return _cleared.get() == name


def expect_no_replacement(**kwargs: object) -> None:
    _cleared.set(None)
