"""Gives each node its own files. The copy of /home/ada/shop is ROOT/home/ada/shop, so relative paths stay right.

cluster_settings.py imports this module, so it must not read `django.conf.settings`.
"""

import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from litefs_django.deploy.isolation.project_copy import copy_project
from litefs_django.deploy.on_machine.site_files.unshared import STATIC, below_static
from litefs_django.system.paths import exists

NO_PATH = re.compile("URL|COOKIE|SCRIPT_NAME|PREFIX", re.IGNORECASE)  # settings whose "/media/" is not a directory
_LINKED_LEVELS = 2  # above the project, where sites look for an .env or a front end


@dataclass(frozen=True)
class Disk:
    """The files of one node."""

    directory: Path  # that of the node
    places: Sequence[Path]  # the real directories that it has copies of, the project first

    @property
    def static_root(self) -> Path:
        return self.directory / "static"

    @property
    def root(self) -> Path:
        """The top of the copies. The node can write everywhere in `directory`, so they are outside."""
        return self.directory.parent / "copies" / self.directory.name / "disk"

    def copy_of(self, real: Path) -> Path:
        return self.root / real.relative_to("/")

    def own(self, path: str) -> str:
        """Return the node's path for an absolute path that leads into a place. Return any other text unchanged."""
        if not path.startswith("/") or not path.isprintable():
            return path
        real = Path(os.path.realpath(path))
        if real.is_relative_to(self.directory.parent) or not any(map(real.is_relative_to, self.places)):
            return path
        return f"{self.copy_of(real)}/" if path.endswith("/") else str(self.copy_of(real))

    def with_own_paths(self, value: Any) -> Any:
        """Return a setting with the node's paths. If none changes, return the same object: apps may modify it."""
        kind = type(value)  # isinstance() would evaluate a lazy object
        if kind is str or issubclass(kind, Path):
            path = self.own(str(value))
            return value if path == str(value) else kind(path)
        if kind is dict:
            changed = value | {key: self.with_own_paths(value[key]) for key in value if not NO_PATH.search(str(key))}
        elif kind in (list, tuple):
            changed = kind(map(self.with_own_paths, value))
        else:
            return value
        return value if changed == value else changed

    def empty(self, real: Path, kept: Collection[str]) -> None:
        """Remove the content of the node's copy of a directory, except below the relative paths in `kept`."""
        copy = self.copy_of(real).resolve()
        if copy.is_relative_to(self.root.resolve()) and copy.is_dir():  # a link may lead to the real files
            _empty(copy, [(copy / name).resolve() for name in kept])

    def create(self, directories: Iterable[Path]) -> None:
        """Create the node's copies of these directories, which it cannot do in its read-only copy of their parents."""
        for copy in map(self.copy_of, directories):
            if copy.resolve().is_relative_to(self.root) and not exists(copy):  # a link may lead to the real files
                copy.mkdir(parents=True)

    def link_static(self, project: Path, shared: Iterable[str]) -> None:
        """Let STATIC_ROOT lead to those of the shared directories that are below it."""
        for name in below_static(shared):
            target = self.copy_of(project / STATIC / name)
            target.mkdir(parents=True, exist_ok=True)
            link = self.static_root / name
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)

    def redirect_storages(self) -> None:
        """Patch FileSystemStorage to use the node's paths, also for a location that no setting names."""
        from django.core.files.storage import FileSystemStorage

        location = vars(FileSystemStorage)["location"]  # a cached_property
        find = location.func
        location.func = lambda storage: self.own(find(storage))


def built_static(values: Mapping[str, Any]) -> list[str]:
    """Return the directories below STATIC_ROOT that BUILD fills. BUILD does not run here, so the site fills them."""
    return [str(values.get("COMPRESS_OUTPUT_DIR", "CACHE")).strip("/")] if values.get("COMPRESS_OFFLINE") else []


def _empty(directory: Path, kept: Collection[Path]) -> None:
    for path in list(directory.iterdir()):
        if any(map(Path(os.path.realpath(path)).is_relative_to, kept)):
            continue
        if path.is_symlink() or not path.is_dir():
            path.unlink()
        else:
            _empty(path, kept)
            with suppress(OSError):  # it contains a kept directory
                path.rmdir()


def fill(disks: Sequence[Disk], *, without: Collection[Path], writable: Collection[Path]) -> list[Path]:
    """Copy the places to each disk. Return the directories in them that the nodes can only read."""
    places = disks[0].places
    read_only = []
    for place in filter(os.path.isdir, places):
        read_only += copy_project(place, [disk.copy_of(place) for disk in disks], without=without, writable=writable)
    for disk in disks:
        for place in places:
            disk.copy_of(place).mkdir(parents=True, exist_ok=True)
        _link_neighbours(disk)
    return [path for path in read_only if path.resolve() not in places]


def _link_neighbours(disk: Disk) -> None:
    """Keep a path like BASE_DIR.parent / "frontend" readable."""
    for parent in disk.places[0].parents[:_LINKED_LEVELS]:
        for path in parent.glob("*"):
            with suppress(FileExistsError):  # it contains a place
                disk.copy_of(path).symlink_to(path)
