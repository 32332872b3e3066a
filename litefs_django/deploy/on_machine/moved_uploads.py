"""Moves uploads from the site's database into the shared MEDIA_ROOT (../DESIGN.md, "Shared files").

No server runs meanwhile, so a row is newer than any file with its name, and the move can run again. A *marker* is a row
that keeps the name of a deleted upload in use. It becomes a *mark* of the directory.
"""

import hashlib
import re
import shutil
import stat
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Any

from django.apps import apps
from django.conf import settings
from django.db import connections, router
from django.db.models import Sum
from django.db.models.functions import Length
from django.utils.module_loading import import_string

from litefs_django.db.used_ids.upload_names import DELETED, marker, version_mark
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.node_settings import MEDIA, SHARED_STORAGE
from litefs_django.directories import copying
from litefs_django.directories.changes import ANY_FILE
from litefs_django.directories.store import Store
from litefs_django.directories.tree import TreeEntry
from litefs_django.ipc.shared_mounts import MAX_FILE_SIZE

_BATCH = 500  # markers in one transaction
_NAME_MAX = 255  # bytes in each part of a path
_MAX_LISTED = 10  # problems in the message
_COPIED = "row "  # begins the mark that an unfinished move up to machine format 12 has left for each copied row


def check_uploads() -> int | None:
    """Return the bytes of the uploads in the database; None if it has neither files nor markers.

    Raise DeployError if they cannot be moved. This also works on copies of the databases.
    """
    if not _rows().exists():
        return None
    storage = settings.STORAGES["default"]
    if storage["BACKEND"] == SHARED_STORAGE and {"location", "base_url"}.intersection(storage.get("OPTIONS", ())):
        raise DeployError(
            'STORAGES["default"]["OPTIONS"] has a location or a base_url, which would change the URLs of the '
            "uploads. Remove them: the machines use MEDIA_ROOT and MEDIA_URL."
        )
    if problems := list(_find_problems()):
        listed = "".join(f"\n  {line}" for line in problems[:_MAX_LISTED])
        raise DeployError(f"These uploads cannot be moved. Rename or delete them, and try again:{listed}")
    return int(_rows().aggregate(size=Sum("size"))["size"])


def move_uploads() -> int:
    """Copy all uploads, and then delete their rows. Return their number."""
    store = Store(MEDIA)
    files = list(_files())
    try:
        _move_markers(store, kept={_name_on_disk(file.name) for file in files})
        for file in files:
            # The site may have changed the copy of such a row since.
            if not store.has_mark(f"{_COPIED}{file.pk} {file.created.timestamp()} {file.name}"):
                _copy(store, file)
        _rows().filter(name__startswith=DELETED).delete()
        for row in list(_rows()):  # also the uploads that were interrupted, which have no name
            row.delete()
        store.change("remove_marks", _COPIED)
    except OSError as error:
        raise DeployError(f"The uploads cannot be moved: {error}. Run the command again.") from error
    return len(files)


def _rows() -> Any:
    """Return a QuerySet of all uploads and markers. It is empty if the site has never had their table."""
    model = apps.get_model("litefs_files", "MediaFile")
    has_table = model._meta.db_table in connections[router.db_for_write(model)].introspection.table_names()
    return model._default_manager.all() if has_table else model._default_manager.none()


def _files() -> Any:
    return _rows().exclude(name=None).exclude(name__startswith=DELETED).order_by("pk")


def _find_problems() -> Iterator[str]:
    """Yield the name of each upload that a directory cannot have, with the reason."""
    files = list(_files().annotate(stored=Sum(Length("chunks__content"), default=0)))
    counts = Counter(_name_on_disk(file.name) for file in files)
    directories = {str(parent) for name in counts for parent in PurePosixPath(name).parents}
    for file in files:
        name = _name_on_disk(file.name)
        if not _is_valid_on_disk(name):
            yield f"{file.name!r}: this name is not valid on a disk"
        elif name != file.name and counts[name] > 1:
            yield f"{file.name!r}: its name on a disk, {name!r}, belongs to another upload"
        elif name in directories:
            yield f"{file.name!r}: the names of other uploads need a directory with this name"
        elif file.size > MAX_FILE_SIZE:
            yield f"{file.name!r}: it is too large for a shared directory"
        elif file.stored != file.size:
            yield f"{file.name!r}: a part of it is missing"


def _move_markers(store: Store, kept: set[str]) -> None:
    """Give the directory the markers that it lacks. Remove the files that they name, except the `kept` ones.

    A starting node copies the files from its disk into the directory, also the original of a deleted upload.
    """
    names = _rows().filter(name__startswith=DELETED).values_list("name", flat=True)
    missing = {name for name in names if not store.has_mark(name)}
    if not missing:
        return
    for path, entry in store.query(lambda tree: list(tree.descendants(""))):
        name = path.removeprefix("/")
        if marker(name) in missing and name not in kept and not entry.is_directory:
            store.change("remove", path, False)
    ordered = sorted(missing)
    for start in range(0, len(ordered), _BATCH):
        store.change("add_marks", ordered[start : start + _BATCH])


def _copy(store: Store, file: Any) -> None:
    """Store one upload, unless the directory has the same content under its name."""
    name = _name_on_disk(file.name)
    created_ns = int(file.created.timestamp() * 1e9)
    entry = TreeEntry(stat.S_IFREG | 0o644, file.size, modified=created_ns, changed=0, content=None)
    version = version_mark(marker(name), 0)  # which the URLs of all uploads in the database have
    # That module can only be imported if its app is installed.
    open_file = import_string("litefs_django.files.storage.open_file")
    with tempfile.TemporaryFile() as copy:
        with open_file(file) as content:
            shutil.copyfileobj(content, copy)
        copy.seek(0)
        if hashlib.file_digest(copy, "sha256").digest() == copying.stored_digest(store, f"/{name}"):
            if store.query(lambda tree: tree.name_version(marker(name))):
                store.change("add_marks", [version])
            return
        try:
            copying.put(store, name, copy, entry, replaces=ANY_FILE, mark=version)
        except (IsADirectoryError, NotADirectoryError) as error:
            raise DeployError(
                f"The upload {name!r} cannot be moved: {error.strerror}. Remove what is in its way from MEDIA_ROOT, "
                "and run the command again."
            ) from error


def _name_on_disk(name: str) -> str:
    """Join repeated slashes. The database may have a name like "a//b", whose URL the view redirects."""
    return re.sub("/+", "/", name)


def _is_valid_on_disk(name: str) -> bool:
    if "\0" in name:
        return False
    return all(part not in ("", ".", "..") and len(part.encode()) <= _NAME_MAX for part in name.split("/"))
