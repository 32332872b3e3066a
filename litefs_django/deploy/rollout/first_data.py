"""Brings the database, the uploaded files and the named directories of this computer to a new cluster."""

import os
import tarfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from django.conf import settings

from litefs_django.deploy.common.development_data import copy_database, local_databases, local_uploads
from litefs_django.deploy.common.site import Site
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.node_settings import MEDIA
from litefs_django.deploy.on_machine.site_files.moving import SQLITE_SUFFIXES
from litefs_django.deploy.packing.release import Release
from litefs_django.directories.publishing import is_static_file
from litefs_django.litefs.sqlite_header import SQLITE_MAGIC
from litefs_django.system.paths import exists


@dataclass(frozen=True)
class LocalData:
    """The data that a first deploy can copy. `databases` has the file of each alias."""

    databases: dict[str, Path]
    uploads: Path | None
    directories: LocalDirectories
    not_uploads: Sequence[str] = ()  # the prefixes of other storages among the uploads

    @classmethod
    def find(cls, site: Site, root: Path, aliases: Collection[str]) -> LocalData | None:
        """Return None if there is no database and no directory with content.

        `root` is the deployed directory, and `aliases` are those of the databases that the machines replicate.
        """
        replicated = {alias: path for alias, path in local_databases().items() if alias in aliases}
        databases = {alias: path for alias, path in replicated.items() if path.is_file() and path.stat().st_size}
        directories = LocalDirectories(site, root, replicated.values())
        if not databases and not directories.filled:
            return None
        # Uploads belong to the rows that name them.
        uploads = _find_uploads(site) if databases else None
        return cls(databases, uploads, directories, site.not_uploads)

    def __str__(self) -> str:
        paths = dict.fromkeys([*self.databases.values(), self.uploads, *self.directories.filled])
        return " and ".join(str(path) for path in paths if path)

    def copy_to(self, cluster: Cluster, primary: Machine, release: Release, directory: Path, console: Console) -> None:
        """Fill the databases that are empty, and the directories. `directory` is for temporary files."""
        # First, because an error must come before any data is on the machines.
        uploads = self._pack_uploads(self.uploads.resolve(), release, directory) if self.uploads else None
        shared = [path for name, path in release.shared.items() if name != MEDIA]  # that one has the uploads
        self.directories.copy_to(cluster, cluster.data_nodes, release, "DIRECTORIES", release.directories, directory)
        self.directories.copy_to(cluster, [primary], release, "SHARED_DIRECTORIES", shared, directory)
        filled = primary.task(release.id, "databases_with_tables") if self.databases else []
        for alias, path in self.databases.items():
            if alias in filled:
                console.note(f"Skipped {path}: the cluster already has data, from its backup or an earlier deploy.")
            else:
                primary.change("import_data", release.id, alias, data=copy_database(path, directory / "database"))
        if uploads is not None:
            primary.change("import_data", release.id, data=uploads)

    def _pack_uploads(self, root: Path, release: Release, directory: Path) -> Path:
        """Return a tar in `directory`, without private files.

        Visitors have chosen the names and the contents. So unlike `LocalDirectories`, this skips no file for its name,
        and copies a SQLite file byte for byte.
        """
        private = self.directories.private
        skipped = set(private)
        if not release.shares_uploads:
            # The files of other storages must not reach the database.
            skipped |= {root / prefix for prefix in self.not_uploads}

        def is_skipped(path: Path) -> bool:
            return path in skipped or Path(os.path.realpath(path)) in private

        archive = directory / "uploads.tar"
        with _writing_tar(archive, f"The uploads in {root}") as tar:
            for path, link in _walk_directory(root, is_skipped, is_shared=release.shares_uploads):
                name = "." if path == root else f"./{path.relative_to(root).as_posix()}"
                if link is not None:
                    _add_link(tar, name, link)
                    continue
                if path.is_dir() and not release.shares_uploads:
                    _refuse_broken_links(child for child in path.iterdir() if child not in skipped)
                tar.add(path, name, recursive=False)
        return archive


class LocalDirectories:
    """The directories that LITEFS_DEPLOY lists, on this computer. `filled` are those with something to copy.

    `private` are the environment file and the replicated databases, which are never copied as files.
    """

    def __init__(self, site: Site, root: Path, replicated: Iterable[Path]) -> None:
        self._root = root  # the deployed directory
        listed = (*site.deploy.directories, *site.deploy.shared_directories)
        named = [Path(os.path.normpath(site.project / name)) for name in listed]
        databases = [Path(f"{path}{end}") for path in replicated for end in ("", *SQLITE_SUFFIXES)]
        self.private = {path.resolve() for path in (*databases, site.deploy.environment_path(site.project))}
        self.filled = [path for path in named if any(map(os.path.isfile, _walk(path, self._is_skipped)))]

    def _is_skipped(self, path: Path) -> bool:
        if path.is_dir():
            return False
        if path.name.endswith(SQLITE_SUFFIXES) and _is_sqlite(Path(str(path).rpartition("-")[0])):
            # The copy of the database includes its journal.
            return True
        is_private = (
            Path(os.path.realpath(path)) in self.private or path.name == ".env" or path.name.startswith(".env.")
        )
        return is_private or path.name in (".gitignore", ".gitkeep")

    def copy_to(
        self,
        cluster: Cluster,
        machines: Sequence[Machine],
        release: Release,
        key: str,
        names: Sequence[str],
        directory: Path,
    ) -> None:
        """Copy the directories that this `key` of LITEFS_DEPLOY lists. `names` are relative to the deployed one."""
        if not names or not self.filled:
            return
        archive = directory / "directories.tar"
        with _writing_tar(archive, f'LITEFS_DEPLOY["{key}"]') as tar:
            for path, link in self._paths_to_copy(release, names):
                if link is not None:
                    _add_link(tar, path.relative_to(self._root).as_posix(), link)
                    continue
                # The site may be using a database.
                source = copy_database(path, directory / "database") if _is_sqlite(path) else path
                tar.add(source, path.relative_to(self._root).as_posix(), recursive=False, filter=_writable)
        cluster.each(lambda machine: machine.change_files("import_directories", release.id, data=archive), machines)

    def _paths_to_copy(self, release: Release, names: Sequence[str]) -> Iterator[tuple[Path, str | None]]:
        # A shared directory may be inside one that each machine keeps.
        others = [self._root / name for name in release.shared.values() if name not in names]
        for name in names:
            is_shared = name in release.shared.values()
            for path, link in _walk_directory(self._root / name, self._is_skipped, is_shared=is_shared):
                if not any(map(path.is_relative_to, others)):
                    yield path, link


def _walk_directory(
    root: Path, is_skipped: Callable[[Path], bool], *, is_shared: bool
) -> Iterator[tuple[Path, str | None]]:
    """Yield each path to copy, with its target if it stays a link. Only a shared directory keeps its links."""
    if not is_shared:
        yield from ((path, None) for path in _walk(root, is_skipped))
        return

    def is_link(path: Path) -> bool:
        return path != root and path.is_symlink()

    for path in _walk(root, lambda path: is_link(path) or is_skipped(path)):
        yield path, None
        if path.is_dir():
            for link in sorted(filter(is_link, path.iterdir())):
                if not is_skipped(link):
                    yield link, _shared_target(link, root)


def _shared_target(link: Path, root: Path) -> str | None:
    """Return the link's target for the machines; None if they get its content. Raise DeployError."""
    real = Path(os.path.realpath(link))
    if real.is_relative_to(root.resolve()):
        target = os.readlink(link)
        is_portable = not os.path.isabs(target) and ".." not in Path(target).parts
        return target if is_portable else Path(os.path.relpath(real, link.parent.resolve())).as_posix()
    if is_static_file(real):
        return None
    _refuse_broken_links([link])
    raise DeployError(
        f"The link {link} leads out of {root}, to {real}. Visitors might read a copy of that. Remove the link, or "
        "replace it by the files that belong there."
    )


def _add_link(tar: tarfile.TarFile, name: str, target: str) -> None:
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.SYMTYPE
    entry.linkname = target
    tar.addfile(entry)


def _walk(path: Path, is_skipped: Callable[[Path], bool], above: Collection[Path] = ()) -> Iterator[Path]:
    """Yield the directories and the files to copy. Follow links, except those that lead upwards or nowhere."""
    try:
        if not exists(path) or is_skipped(path):
            return
        if path.is_file():
            yield path
        elif path.is_dir() and not any(parent.is_relative_to(path.resolve()) for parent in above):
            yield path
            for child in sorted(path.iterdir()):
                yield from _walk(child, is_skipped, [*above, path.resolve()])
    except OSError as error:
        raise DeployError(f"{path} cannot be read: {error.strerror}. Change its permissions.") from error


def _refuse_broken_links(paths: Iterable[Path]) -> None:
    """Raise DeployError for a link that leads nowhere: it may stand for uploads on a disk that is not mounted."""
    for path in paths:
        if path.is_symlink() and not exists(path):
            raise DeployError(f"The link {path} among the uploads leads nowhere. Restore its target, or remove it.")


@contextmanager
def _writing_tar(archive: Path, subject: str) -> Iterator[tarfile.TarFile]:
    """Yield a new archive that stores the content of links. `subject` begins the message of an error."""
    try:
        with tarfile.open(archive, "w", dereference=True) as tar:
            yield tar
    except OSError as error:
        raise DeployError(f"{subject} cannot be copied: {error}.") from error


def _find_uploads(site: Site) -> Path | None:
    """Return this computer's directory with the files that the machines' default storage must have."""
    if site.stores_uploads:  # in the database
        directory = local_uploads()
    elif MEDIA in site.shared and settings.MEDIA_ROOT and not site.has_outside_uploads:
        directory = Path(settings.MEDIA_ROOT).absolute()
    else:  # in a storage that the deploy does not manage, such as S3
        return None
    return directory if directory is not None and directory.is_dir() else None


def _writable(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.mode |= 0o600
    return entry


def _is_sqlite(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
