"""The actions of `litefs_files` that work on the site's own uploads."""

import glob
import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import partial
from glob import escape
from importlib.util import find_spec
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage, Storage, default_storage
from django.core.management.base import CommandError, OutputWrapper
from django.db import DatabaseError, DataError, connections, router
from django.db.models import FileField, Model
from django.utils.timezone import now

from litefs_django.checks.setups import is_shared, uploads_directory
from litefs_django.checks.storages import media_prefixes
from litefs_django.conf import site_conf
from litefs_django.data.progress import InterruptibleProgress
from litefs_django.db.backends.sqlite3.read_confirmation import confirmed_reads
from litefs_django.db.used_ids.upload_names import DELETED
from litefs_django.files import linked_files
from litefs_django.files.added_databases import find_added, temporary_alias
from litefs_django.files.models import MediaFile
from litefs_django.files.shared_storage import SharedStorage
from litefs_django.files.storage import DatabaseStorage
from litefs_django.system.errors import MountError

# A form may save its file long before the row that refers to it.
_MIN_AGE = timedelta(days=1)

UnusedFiles = Iterator[tuple[str, Callable[[], object]]]  # the name of each, and a function that deletes it


class Actions:
    """Works on the shared directory or on the database, whichever has the uploads. The methods raise CommandError."""

    def __init__(self, stdout: OutputWrapper, stderr: OutputWrapper, verbosity: int) -> None:
        self.stdout = stdout
        self.stderr = stderr
        self.verbosity = verbosity
        self._shared = _shared_storage()

    def import_files(self, directory: Path, into: str | None = None) -> None:
        """Copy the files into the storage of uploads, or `into` a path in any shared directory."""
        if into is None:
            target: Storage = self._shared or DatabaseStorage()
        elif is_shared(into):
            target = FileSystemStorage(into)
        else:
            raise CommandError(f"--into {into!r} is in no shared directory, so only this node would get the files.")
        names = dict(_walk(directory, follows_links=isinstance(target, DatabaseStorage)))  # the database has no links
        self._copy(FileSystemStorage(directory), target, names)

    def print_versions(self) -> None:
        """Print JSON with the version of each upload that has replaced another, for a site that leaves the package."""
        found = {}
        if isinstance(default_storage, SharedStorage):
            entries = _walk(Path(default_storage.location), follows_links=True)
            names = [name for name, problem in entries if problem is None]
            found = {name: str(version) for name in names if (version := default_storage.version(name))}
        self.stdout.write(json.dumps(found, indent=2))

    def export_files(self, directory: Path) -> None:
        target = FileSystemStorage(directory, allow_overwrite=True)
        if self._shared is not None:
            self._copy(self._shared, target, dict(_walk(Path(self._shared.location))))
        else:
            files = MediaFile.objects.exclude(name=None).exclude(name__startswith=DELETED)
            stored = files.order_by("name").values_list("name", flat=True)
            self._copy(DatabaseStorage(), target, dict.fromkeys(map(str, stored)))

    def find_unused(self, *, delete: bool, keep: Sequence[str]) -> None:
        """Print the files that no row refers to, except those that match a pattern in `keep`."""
        keep = [*keep, *_thumbnail_patterns()]
        names = _used_names(is_confirmed=delete)
        used = {_normalized(name) for name in names if name}
        if self._shared is None:
            with confirmed_reads([router.db_for_write(MediaFile)] if delete else []):
                self._list(_unused_in_database(names | used, keep), delete=delete)
        else:
            self._list(_unused_on_disk(self._shared, used, keep), delete=delete)

    def _list(self, files: UnusedFiles, *, delete: bool) -> None:
        deleted = 0
        for name, delete_file in files:
            if delete:
                delete_file()
                deleted += 1
            if self.verbosity > 0:
                self.stdout.write(name)
        if deleted and self.verbosity > 0:
            self.stderr.write(f"Deleted these {deleted} files.", style_func=str)  # stdout has only names

    def _copy(self, source: Storage, target: Storage, names: Mapping[str, str | None]) -> None:
        """Copy the files that the target does not have yet. `names` maps each to a known problem, or to None."""
        copied = 0
        failed = {}
        written = [router.db_for_write(MediaFile)] if isinstance(target, DatabaseStorage) else []
        try:
            with confirmed_reads(written), InterruptibleProgress(self.stdout, self.verbosity) as progress:
                for done, (name, problem) in enumerate(names.items()):
                    progress.step("Copying", done, len(names))
                    if problem is not None:
                        failed[name] = problem
                        continue
                    try:
                        was_copied = self._copy_entry(source, target, name)
                        if was_copied:
                            copied += 1
                    except (OSError, DataError, SuspiciousFileOperation, UnicodeError) as error:
                        failed[name] = str(error)
        except KeyboardInterrupt:
            raise CommandError(
                f"Interrupted after {copied} files. Run the command again to continue.", returncode=130
            ) from None
        finally:
            for name, problem in failed.items():
                self.stderr.write(f"Cannot copy {name!r}: {problem}")
        if self.verbosity > 0:
            self.stdout.write(f"Copied {copied} files. {len(names) - copied - len(failed)} were there before.")
        if failed:
            raise CommandError(
                f"{len(failed)} of {len(names)} files were not copied. Fix the errors above, and try again."
            )

    def _copy_entry(self, source: Storage, target: Storage, name: str) -> bool:
        """Copy a file or a link. Return False if the target has it already. Raise OSError."""
        if isinstance(source, FileSystemStorage) and isinstance(target, FileSystemStorage):
            root = Path(source.location)
            is_link = (root / name).is_symlink() if source is self._shared else linked_files.stays_link(root, name)
            if is_link:
                return linked_files.copy_link(root, Path(target.location), name)
        if isinstance(target, FileSystemStorage):
            linked_files.refuse_links(Path(target.location), name)
        return _copy_file(source, target, name)


def _unused_on_disk(shared: FileSystemStorage, used: set[str], keep: Sequence[str]) -> UnusedFiles:
    keep = [*keep, *(f"{glob.escape(prefix)}*" for prefix in media_prefixes())]  # the directories of other storages
    found = dict(_walk(Path(shared.location)))
    used = used | linked_files.needed_through_links(Path(shared.location), used, found)
    for name, problem in found.items():
        if problem is not None or _is_needed(name, used, keep):
            continue
        try:
            changed = shared.get_created_time(name)  # the last change, because a copy keeps the time of its original
        except FileNotFoundError:  # the site has just deleted it
            continue
        if changed < now() - _MIN_AGE:
            yield name, partial(shared.delete, name)


def _unused_in_database(used: set[str], keep: Sequence[str]) -> UnusedFiles:
    keep = [*keep, f"{DELETED}*"]
    for file in MediaFile.objects.filter(created__lt=now() - _MIN_AGE).order_by("pk"):
        if file.name and _is_needed(file.name, used, keep):
            continue
        if file.name and isinstance(default_storage, DatabaseStorage):
            yield file.name, partial(default_storage.delete, file.name)  # a subclass may do more
        else:
            yield str(file), file.delete


def _is_needed(name: str, used: set[str], keep: Sequence[str]) -> bool:
    return name in used or any(fnmatchcase(name, pattern) for pattern in keep)


def _shared_storage() -> FileSystemStorage | None:
    """Return a storage for MEDIA_ROOT if the uploads are there, and not in the database."""
    if not isinstance(default_storage, FileSystemStorage):
        return None
    is_root_shared = uploads_directory() or is_shared(settings.MEDIA_ROOT or "/")
    return FileSystemStorage(settings.MEDIA_ROOT) if is_root_shared else None


def _used_names(*, is_confirmed: bool) -> set[str]:
    """Return the names of all files that a row in any database refers to. Raise CommandError if some may be missing.

    A failover may undo what this node has read, so a deletion needs `is_confirmed`.
    """
    with confirmed_reads(site_conf.databases() if is_confirmed else []):
        names = {
            name
            for model, column in _file_columns()
            for alias in _databases_with(model)
            for name in _read_column(alias, model, column)
        }
    try:
        added = find_added()
    except (MountError, OSError) as error:
        raise CommandError(f"Cannot list the site's databases, whose rows may refer to any file: {error}") from error
    for path in added:
        with temporary_alias(path) as alias, confirmed_reads([alias] if is_confirmed else []):
            names |= _names_in_added(alias)
    return names


def _names_in_added(alias: str) -> set[str]:
    """Return the names in a database that the site has added. The routers cannot help: its real alias is unknown."""
    try:
        tables = connections[alias].introspection.table_names()
        columns = [(model, column) for model, column in _file_columns() if model._meta.db_table in tables]
        return {name for model, column in columns for name in _read_column(alias, model, column)}
    except DatabaseError as error:
        raise CommandError(
            f"Cannot read the database {alias}, whose rows may refer to any file: {error}. Migrate it, or remove it if "
            "the site does not use it."
        ) from error


def _read_column(alias: str, model: type[Model], column: str) -> Iterator[str]:
    return model._base_manager.using(alias).values_list(column, flat=True).iterator()


def _file_columns() -> list[tuple[type[Model], str]]:
    columns = [
        (model, field.name)
        for model in apps.get_models(include_auto_created=True)
        for field in model._meta.concrete_fields
        if isinstance(field, FileField)
    ]
    # easy-thumbnails lists its files in an ordinary column.
    columns += [(model, "name") for model in apps.get_models() if model._meta.label == "easy_thumbnails.Thumbnail"]
    return columns


def _normalized(name: str) -> str:
    """Return the name relative to MEDIA_ROOT. A row may have any spelling that a disk accepts, such as a path."""
    root = os.path.abspath(settings.MEDIA_ROOT or "")
    return os.path.relpath(os.path.join(root, name), root)


def _copy_file(source: Storage, target: Storage, name: str) -> bool:
    """Copy a file. Return False if the target has the same content. Raise OSError on failure."""
    if target.exists(name) and _digest(target, name) == _digest(source, name):
        return False
    with source.open(name) as file:
        # Not save(), which replaces backslashes: the rows refer to this name.
        saved = target._save(name, file)  # type: ignore[attr-defined]
    if saved not in (name, name.replace("\\", "/")):  # FileSystemStorage reports the name with slashes
        target.delete(saved)
        raise FileExistsError("a different file has this name. Rename this one, or call default_storage.delete().")
    return True


def _digest(storage: Storage, name: str) -> bytes:
    with storage.open(name) as file:
        return hashlib.file_digest(file, "sha256").digest()


def _databases_with(model: type[Model]) -> set[str]:
    """Return the aliases of the databases that may have rows of this model: `using()` can save them in any."""
    # A router may exclude a database that has the table all the same. Only a server is spared, since it may be down.
    allowed = (
        alias
        for alias in connections
        if connections[alias].vendor == "sqlite" or router.allow_migrate_model(alias, model)
    )
    others = {alias for alias in allowed if model._meta.db_table in connections[alias].introspection.table_names()}
    return {router.db_for_read(model), *others}


def _walk(
    directory: Path, prefix: str = "", parents: tuple[Path, ...] = (), *, follows_links: bool = False
) -> Iterator[tuple[str, str | None]]:
    """Yield the name of each file and of each link that is not followed, with the reason why it cannot be copied."""
    parents = (*parents, directory.resolve())
    try:
        paths = sorted(directory.iterdir())
    except OSError as error:
        yield prefix or str(directory), f"{error.strerror}."
        return
    for path in paths:
        name = prefix + path.name
        try:
            mode = path.stat(follow_symlinks=follows_links).st_mode
        except OSError as error:
            link = f"it is a link to {path.readlink()}: " if os.path.islink(path) else ""
            yield name, f"{link}{error.strerror}."
            continue
        if not stat.S_ISDIR(mode):
            yield name, _problem(name, mode)
        elif any(parent.is_relative_to(path.resolve()) for parent in parents):
            yield name, f"it is a link to {path.resolve()}, which contains the link. Remove it."
        else:
            yield from _walk(path, f"{name}/", parents, follows_links=follows_links)


def _problem(name: str, mode: int) -> str | None:
    if not stat.S_ISREG(mode) and not stat.S_ISLNK(mode):
        return "it is a pipe, a socket or a device."
    try:
        name.encode()
    except UnicodeEncodeError:
        return "its name is not UTF-8. Rename it, for example with convmv."
    return None


def _thumbnail_patterns() -> list[str]:
    """Return fnmatch patterns for imagekit and sorl-thumbnail, which do not recreate a deleted thumbnail."""
    prefixes = {
        "imagekit": getattr(settings, "IMAGEKIT_CACHEFILE_DIR", "CACHE/images"),
        "sorl": getattr(settings, "THUMBNAIL_PREFIX", "cache/"),
    }
    # A site can use imagekit without its app, and import it only inside a view.
    return [f"{escape(str(prefix))}*" for name, prefix in prefixes.items() if find_spec(name)]
