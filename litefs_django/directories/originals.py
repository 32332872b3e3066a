"""Moves local files out of a shared directory's path, where a stopped node would show them again."""

import errno
import filecmp
import itertools
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from litefs_django.conf.directories import free_space
from litefs_django.directories.tree import as_error
from litefs_django.health.disk import wanted_space
from litefs_django.ipc import shared_mounts
from litefs_django.system.atomic_file import sync

NAME = "originals"  # in DATA_PATH
_PARTIAL_COPY = ".partial"


class Originals:
    """The place in DATA_PATH for the local files of the shared directory `name`.

    A file gets its new place before it loses the old one, and replaces no other. So a move can stop at any moment.
    """

    def __init__(self, data_path: Path, name: str) -> None:
        self._data_path = data_path.resolve()
        self._wanted_space = wanted_space(data_path)
        # A deployed site names a directory by its path, which may begin with "../".
        self.path = self._data_path / NAME / name.replace("/", "_")

    def take(self, local: Path, names: Iterable[str], on_progress: Callable[[], None]) -> dict[str, str]:
        """Move these files, links and empty directories out of `local`. Return the reason for each one that stays."""
        failures = {}
        for name in names:
            source = local / name
            try:
                with _unsealed(source.parent):
                    self._move(source, name)
            except OSError as error:
                failures[name] = str(error.strerror)
            else:
                _remove_empty_parents(local, name)
            on_progress()
        return failures

    def _move(self, source: Path, name: str) -> None:
        if source.is_dir() and not source.is_symlink():
            source.rmdir()
            return
        target = self._find_place(source, name)
        if not os.path.lexists(target):
            target.parent.mkdir(parents=True, exist_ok=True)
            try:
                source.rename(target)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                self._copy(source, target)
            else:
                return
        # The two file systems write in any order, so a power cut could keep only the deletion.
        for directory in target.relative_to(self._data_path).parents:
            sync(self._data_path / directory)
        source.unlink()

    def _find_place(self, source: Path, name: str) -> Path:
        """Return a path that is free, or has the same content: in "media", or else in "media.2", and so on."""
        numbered = (Path(f"{self.path}.{number}") for number in itertools.count(2))
        targets = (directory / name for directory in itertools.chain([self.path], numbered))
        return next(target for target in targets if self._can_take(target, source))

    def _can_take(self, target: Path, source: Path) -> bool:
        for parent in target.parents:
            if parent == self.path.parent:  # the owner may have linked it to another disk
                break
            if parent.is_symlink() or parent.is_file():
                return False
        return not os.path.lexists(target) or _are_equal(source, target)

    def _copy(self, source: Path, target: Path) -> None:
        """Copy a file to another file system, unless the databases need the space."""
        free = free_space(target.parent)
        if free is not None and free - source.lstat().st_size < self._wanted_space:
            raise as_error(errno.ENOSPC)
        partial = self.path.with_name(f".{self.path.name}{_PARTIAL_COPY}")
        partial.unlink(missing_ok=True)
        try:
            shutil.copy2(source, partial, follow_symlinks=False)
            if not partial.is_symlink():
                sync(partial)
            partial.rename(target)
        finally:
            partial.unlink(missing_ok=True)


def _are_equal(source: Path, target: Path) -> bool:
    if source.is_symlink() or target.is_symlink():
        return source.is_symlink() and target.is_symlink() and os.readlink(source) == os.readlink(target)
    return filecmp.cmp(source, target, shallow=False)


def _remove_empty_parents(local: Path, name: str) -> None:
    """Otherwise, the next start would share them again, even if the site has removed them."""
    *parents, _ = Path(name).parents
    with suppress(OSError):  # this one has further files
        for parent in parents:
            with _unsealed((local / parent).parent):
                (local / parent).rmdir()


@contextmanager
def _unsealed(directory: Path) -> Iterator[None]:
    """Let this user change a local directory. Root's seal is a mount, which the process's descriptor is not on."""
    if os.geteuid() == 0:
        yield
        return
    shared_mounts.set_writable(str(directory), is_writable=True)
    try:
        yield
    finally:
        shared_mounts.set_writable(str(directory), is_writable=False)
