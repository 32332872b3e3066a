"""Moves uploads from the site's database into the shared MEDIA_ROOT (../DESIGN.md, "Shared files").

Each step can run again: the directory stores a *mark* with each copied file, which names the file's row. A *marker* is
a row that keeps the name of a deleted upload in use. It becomes a mark, too.
"""

from __future__ import annotations

import errno
import hashlib
import re
import shutil
import stat
import tempfile
from contextlib import suppress
from itertools import islice
from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.models import Sum
from django.utils.module_loading import import_string

from litefs_django.db.handed_out.upload_names import DELETED, marker
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.directories import copying
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Entry

_BATCH = 500  # markers in one transaction
_NAME_MAX = 255  # bytes in each part of a path
_MAX_LISTED = 10  # failures in the message
_ROW = "row "  # begins the mark of a copied file


class _NotMovable(Exception):
    """The owner must rename or delete this upload. The argument is the reason."""


def size_of_uploads() -> int | None:
    """Return the bytes of the files in the site's database; None if it has neither files nor markers."""
    size: int | None = _rows().aggregate(size=Sum("size"))["size"]
    return size


def copy_uploads(*, is_in_use: bool, is_restored: bool = False) -> int:
    """Copy the files that are new or replaced since the last call. Return their number.

    While the site still uses the database, `is_in_use` also removes the copies of files that it has deleted.
    `is_restored` lets them replace any file, because the database is from before their move.
    """
    store = Store(MEDIA)
    copied = 0
    failures = []
    try:
        _copy_markers(store)
        marks = _row_marks(store)
        replaceable = _names_in(marks)
        for file in _rows().exclude(name=None).exclude(name__startswith=DELETED).order_by("pk"):
            mark = _mark_of(file)
            if mark in marks:
                continue
            try:
                _copy(store, file, mark, may_replace=is_restored or file.name in replaceable)
            except _NotMovable as reason:
                failures.append(f"{file.name!r}: {reason}")
            copied += 1
        if is_in_use:
            _remove_deleted(store)
    except OSError as error:
        raise DeployError(f"The uploads cannot be copied: {error.strerror}. Run the command again.") from error
    if failures:
        listed = "".join(f"\n  {line}" for line in failures[:_MAX_LISTED])
        raise DeployError(f"These uploads cannot be moved. Rename or delete them, and try again:{listed}")
    return copied


def delete_uploads() -> int:
    """Delete the rows of the copied files, and return their number. Call this once the site uses the directory."""
    rows = _rows()
    count = 0
    # The old release may still add rows. So each pass deletes only those that existed before its copy.
    while last := rows.order_by("pk").last():
        earlier = rows.filter(pk__lte=last.pk)
        files = list(earlier.exclude(name__startswith=DELETED))
        copy_uploads(is_in_use=False)
        # The markers go first. Without its file, a marker would tell `_remove_deleted` that the site has deleted it.
        earlier.filter(name__startswith=DELETED).delete()
        for file in files:
            if rows.filter(pk=file.pk, name=file.name).exists():  # an upload gets its name when it is complete
                file.delete()
                if file.name:
                    count += 1
    Store(MEDIA).change("remove_marks", _ROW)
    return count


def _rows() -> Any:
    """Return a QuerySet of all uploads and markers. It is empty if the site has never had their table."""
    model = apps.get_model("litefs_files", "MediaFile")
    has_table = model._meta.db_table in connections[router.db_for_write(model)].introspection.table_names()
    return model._default_manager.all() if has_table else model._default_manager.none()


def _copy_markers(store: Store) -> None:
    names = list(_rows().filter(name__startswith=DELETED).values_list("name", flat=True))
    missing = (name for name in names if not store.has_mark(name))
    while batch := list(islice(missing, _BATCH)):
        store.change("add_marks", batch)


def _copy(store: Store, file: Any, mark: str, *, may_replace: bool) -> None:
    """Copy one upload, unless the site has just deleted it. Raise _NotMovable."""
    name = _name_on_disk(file.name)
    if not _is_valid_on_disk(name):
        raise _NotMovable("this name is not valid on a disk")
    if name != file.name and _rows().filter(name=name).exists():
        raise _NotMovable(f"its name on a disk, {name!r}, belongs to another upload")
    created_ns = int(file.created.timestamp() * 1e9)
    entry = Entry(stat.S_IFREG | 0o644, file.size, modified=created_ns, changed=0, content=None)
    # That module can only be imported if its app is installed.
    open_file = import_string("litefs_django.files.storage.open_file")
    with tempfile.TemporaryFile() as copy:
        try:
            with open_file(file) as content:
                shutil.copyfileobj(content, copy)
        except FileNotFoundError as error:
            if _rows().filter(pk=file.pk, name=file.name).exists():
                raise _NotMovable("a part of it is missing") from error
            return
        copy.seek(0)
        other = None if may_replace else copying.stored_digest(store, f"/{name}")
        if other and other != hashlib.file_digest(copy, "sha256").digest():
            raise _NotMovable("the shared directory has another file with this name")
        try:
            copying.put(store, name, copy, entry, replaces=None, mark=mark)
        except OSError as error:
            if error.errno not in (errno.EISDIR, errno.ENOTDIR, errno.EFBIG):
                raise
            raise _NotMovable(error.strerror) from error


def _name_on_disk(name: str) -> str:
    """Join repeated slashes. Machine format 7 and older store a name like "a//b", whose URL the view redirects."""
    return re.sub("/+", "/", name)


def _is_valid_on_disk(name: str) -> bool:
    if "\0" in name:
        return False
    return all(part not in ("", ".", "..") and len(part.encode()) <= _NAME_MAX for part in name.split("/"))


def _row_marks(store: Store) -> set[str]:
    """Return the marks of the files that this move has copied so far."""
    sql = "SELECT mark FROM litefs_marks WHERE directory = %s AND mark LIKE %s"
    return {mark for (mark,) in store.query(lambda tree: tree.rows(sql, MEDIA, f"{_ROW}%"))}


def _mark_of(file: Any) -> str:
    """Return the mark of an upload's row. A file that replaces another under the same name gets another mark."""
    return f"{_ROW}{file.pk} {file.created.timestamp()} {file.name}"


def _names_in(marks: set[str]) -> set[str]:
    """Return the names in these results of `_mark_of`. A name comes last, because it may contain spaces."""
    return {mark.split(" ", maxsplit=3)[-1] for mark in marks}


def _remove_deleted(store: Store) -> None:
    """Remove the copies of the uploads that the site has deleted since they were copied."""
    stored = set(_rows().values_list("name", flat=True))
    for name in _names_in(_row_marks(store)) - stored:
        path = f"/{_name_on_disk(name)}"
        if marker(name) in stored and store.find(path) is not None:
            with suppress(FileNotFoundError, IsADirectoryError):
                store.change("remove", path, False)
