"""Copies files out of an earlier state of the shared directories: back into them, or into a new directory.

It replaces nothing.
"""

import errno
import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from django.core.management import call_command
from django.core.management.base import CommandError
from django.template.defaultfilters import filesizeformat

from litefs_django.conf import site_conf
from litefs_django.conf.directories import free_space, real_shared_path
from litefs_django.data.output import command_errors
from litefs_django.db.used_ids.upload_names import marker, version_mark
from litefs_django.directories import copying, database
from litefs_django.directories.changes import NO_FILE
from litefs_django.directories.store import Store
from litefs_django.directories.tree import TreeEntry, as_error

_SPARE_SPACE = 256 << 20  # bytes that LiteFS keeps for the site's transactions
_TAKEN = "a different file has this name now. Rename or delete that one first"


class Place(NamedTuple):
    """A path in a shared directory."""

    directory: str  # its name in LITEFS["SHARED_DIRECTORIES"]
    path: str  # like "/avatars/a.png"
    typed: str


@dataclass
class Result:
    copied: int = 0
    present: int = 0  # files that the site still has
    failures: dict[str, str] = field(default_factory=dict)  # the reason for each path


def find_place(typed: str) -> Place:
    """Return the place of an absolute path, or of one from the working directory. Raise CommandError."""
    directories = site_conf.get_settings().shared_directories if site_conf.is_enabled() else ()
    if not directories:
        raise CommandError("These settings have no shared directory. Run this command on a node of the site.")
    absolute = Path(os.path.abspath(typed))
    roots = {real_shared_path(root): name for name, root in directories}
    # Links count only above the shared directory. Below it, they may not be those of the backup.
    for step in (*reversed(absolute.parents), absolute):
        if name := roots.get(real_shared_path(step)):
            return Place(name, "".join(f"/{part}" for part in absolute.relative_to(step).parts), typed.rstrip("/"))
    known = ", ".join(str(root).removeprefix(f"{Path.cwd()}/") for _, root in directories)
    raise CommandError(f"{typed!r} is in no shared directory. Begin the path with one of these: {known}.")


def restore(paths: Sequence[str], at: str, report: Callable[[str], None]) -> Result:
    """Copy what these paths had at that moment. Raise CommandError, or OSError if the cluster cannot save anything."""
    places = [find_place(path) for path in paths]
    if not site_conf.get_settings().backup:
        raise CommandError('The site has no backup. For the future, set LITEFS["BACKUP"].')
    with _working_directory() as directory:
        report("Reading the shared directories of that moment from the backup.")
        copy = directory / database.NAME
        call_command("litefs_restore", database.NAME, at=at, output=copy, verbosity=0)
        return put_back(copy, places)


def unpack(file: Path, directory: Path, report: Callable[[str], None]) -> None:
    """Write the shared directories in a copy of their database into a new directory. Raise CommandError."""
    if not file.is_file():
        raise CommandError(f"{file} is not a file. Create it with litefs_export or litefs_restore.")
    if os.path.lexists(directory):
        raise CommandError(f"{directory} already exists. Name a new directory.")
    with command_errors(f"{directory} may be incomplete."), database.plain_file(file.absolute()):
        names = copying.directory_names(file)
        if not names:
            raise CommandError(f"{file} has no shared directory. Name a copy of {database.NAME}.")
        for name in names:
            target = directory / quote(name, safe="")
            count = copying.write_out(Store(name), target)
            report(f"Wrote {count} files into {target}.")


@contextmanager
def _working_directory() -> Iterator[Path]:
    """Yield an empty directory with room for the database. Its name is fixed, so that a killed run leaves only one."""
    settings = site_conf.get_settings()
    directory = settings.data_path / "restored_files"
    with open(directory.with_suffix(".lock"), "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError("Another command is restoring files here. Try again when it has ended.") from None
        shutil.rmtree(directory, ignore_errors=True)
        needed = _SPARE_SPACE + (settings.mount_path / database.NAME).stat().st_size
        free = free_space(settings.data_path)
        if free is not None and free < needed:
            raise CommandError(
                f"A copy of the shared directories needs {filesizeformat(needed)}, and {settings.data_path} has "
                f"{filesizeformat(free)} free."
            )
        directory.mkdir(mode=0o700)
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)


def put_back(copy: Path, places: Sequence[Place]) -> Result:
    """Copy from a plain copy of the directories' database. Raise CommandError first if that lacks a place."""
    with database.plain_file(copy):
        found = [(place, _list(place)) for place in places]
    result = Result()
    for place, entries in found:
        for path, entry in entries:
            try:
                _put_entry(copy, Store(place.directory), path, entry, result)
            except OSError as error:
                if error.errno in copying.OF_THE_CLUSTER:
                    raise
                reason = _TAKEN if error.errno == errno.EEXIST else str(error.strerror)
                result.failures[place.typed + path.removeprefix(place.path)] = reason
    return result


def _list(place: Place) -> list[tuple[str, TreeEntry]]:
    """Return the path and the entry of a place, and of all below it."""
    store = Store(place.directory)
    entry = store.find(place.path)
    if entry is None:
        raise CommandError(
            f"{place.typed!r} did not exist at that moment. Check its spelling, or choose a moment between its upload "
            "and its deletion. Nothing was changed."
        )
    return [(place.path, entry), *store.query(lambda tree: list(tree.descendants(place.path)))]


def _put_entry(copy: Path, store: Store, path: str, entry: TreeEntry, result: Result) -> None:
    """Copy one entry, and count it. Raise FileExistsError if another one has its name."""
    if entry.is_directory:
        copying.make_directories(store, path)
        return
    name = path.removeprefix("/")
    with tempfile.TemporaryFile(dir=copy.parent) as content:
        with database.plain_file(copy):
            store.copy(entry, content)
            version = store.query(lambda tree: tree.name_version(marker(name)))
        content.seek(0)
        store.catch_up(path)
        present = store.find(path)
        if present is not None:
            if present.is_link:
                is_same = entry.is_link and store.read_link(present) == content.read()
            else:
                is_same = copying.stored_digest(store, path) == hashlib.file_digest(content, "sha256").digest()
            if not is_same:
                raise as_error(errno.EEXIST)
            result.present += 1
            return
        # With its version, the file's signed URLs work again.
        copying.put(store, name, content, entry, replaces=NO_FILE, mark=version_mark(marker(name), version or 0))
    result.copied += 1
