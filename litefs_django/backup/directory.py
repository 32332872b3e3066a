"""A backup in a directory."""

import os
import stat
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from secrets import token_hex

from litefs_django.backup.errors import IS_MOUNTED, BackupError, DamagedBackup, MissingFile
from litefs_django.backup.storage import ListedFile
from litefs_django.system.atomic_file import sync

_TEMPORARY = "tmp"
_ABANDONED = 86400.0  # seconds after which a temporary file is that of a killed process


class Directory:
    """A Storage. With `mkdir`, a missing directory is created."""

    def __init__(self, url: str, path: Path, *, mkdir: bool) -> None:
        self._url = url
        self._path = path
        if not mkdir:
            self._check_mounted()
            return
        with self._errors():
            _make_directory(path)

    def delete_abandoned(self) -> None:
        """Delete the temporary files of killed processes."""
        with self._errors():
            for file in self._path.glob(f"{_TEMPORARY}/*"):
                with suppress(OSError):  # another node may be deleting it, too
                    if file.stat().st_ctime < time.time() - _ABANDONED:
                        file.unlink()

    def files(self, directory: str, start: str = "", end: str = "~") -> list[ListedFile]:
        found: list[ListedFile] = []
        with suppress(MissingFile), self._errors(directory), os.scandir(self._path / directory) as scan:
            for entry in scan:
                if not start < entry.name < end:
                    continue
                if entry.is_dir():
                    found += self.files(f"{directory}/{entry.name}")
                    continue
                with suppress(FileNotFoundError):  # deleted during the listing
                    status = entry.stat()
                    found.append(ListedFile(f"{directory}/{entry.name}", status.st_size, str(status.st_ctime_ns)))
        return found

    def directories(self, directory: str) -> list[str]:
        with suppress(MissingFile), self._errors(directory):
            return sorted(entry.name for entry in (self._path / directory).iterdir() if entry.is_dir())
        return []

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        with self._errors(path), (self._path / path).open("rb") as file:
            file.seek(start)
            try:
                return file.read(-1 if end is None else end - start)
            except OSError as error:  # a bad block costs one file, and not the whole restore
                raise DamagedBackup(f"{path} in {self._url} cannot be read: {error.strerror}.", path) from error

    def write(self, path: str, content: Iterable[bytes], size: int, time: float | None = None) -> None:
        self._check_mounted()
        target = self._path / path
        temporary = self._path / _TEMPORARY / token_hex(8)
        try:
            with self._errors():
                _make_directory(temporary.parent)
                _make_directory(target.parent)
                opener = partial(os.open, mode=_file_mode(temporary.parent))
                with open(temporary, "xb", opener=opener) as file:
                    file.writelines(content)
                    file.flush()
                    if time is not None:
                        os.utime(temporary, (time, time))
                    os.fsync(file.fileno())
                temporary.rename(target)
                sync(target.parent)
        finally:
            with suppress(OSError):  # it is gone after a success, and otherwise counts as abandoned
                temporary.unlink()

    def delete(self, paths: Sequence[str]) -> None:
        for path in paths:
            with self._errors():
                (self._path / path).unlink(missing_ok=True)

    def _check_mounted(self) -> None:
        if not os.path.isdir(self._path):
            raise BackupError(f"{self._url} does not exist. {IS_MOUNTED}")

    @contextmanager
    def _errors(self, path: str | None = None) -> Iterator[None]:
        """Turn errors into BackupError. `path` is the file that is read."""
        try:
            yield
        except OSError as error:
            if path is not None and isinstance(error, FileNotFoundError):
                self._check_mounted()
                raise MissingFile(f"{path} in {self._url} is missing.", path) from error
            where = f" ({error.filename})" if error.filename else ""
            raise BackupError(f"{self._url}: {error.strerror or error}{where}") from error


def _file_mode(directory: Path) -> int:
    """Return a new file's mode, before the umask. Each user who may write to the directory may be another node."""
    status = directory.stat()
    gets_same_group = status.st_mode & stat.S_ISGID or status.st_gid == os.getegid()
    if gets_same_group and not status.st_mode & stat.S_IWOTH:
        return 0o660
    return 0o666


def _make_directory(path: Path) -> None:
    """Create a directory and its parents, so that they survive a power cut."""
    if not os.path.isdir(path):
        _make_directory(path.parent)
        path.mkdir(exist_ok=True)
        sync(path.parent)
