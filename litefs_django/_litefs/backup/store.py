"""The backup of one database in object storage, or in a directory, as Litestream arranges it.

- level 0: the transactions of about a second in each file
- levels 1 to 3: the same transactions, merged
- level 9: snapshots, which contain all pages

`litestream restore` begins with a snapshot, and continues with the files that contain the most transactions.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, quote, urlsplit, urlunsplit

import obstore
from obstore import exceptions
from obstore.store import LocalStore, from_url

from litefs_django._litefs.backup.litestream_format import FormatError, decode, encode, parse_header
from litefs_django._litefs.databases.transaction_files import HEADER, Header, Page
from litefs_django._litefs.errors import LiteFSError
from litefs_django._litefs.system.atomic_file import sync
from litefs_django._litefs.system.paths import exists

if TYPE_CHECKING:
    from obstore.store import ObjectStore

SNAPSHOTS = 9
MERGED = (1, 2, 3)
MAX_TRANSACTIONS = 10_000  # in a file of level 0

_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.ltx")
_LOST = "lost"

# Larger files are sent and read in parts. obstore's defaults need up to 60 MB.
_CHUNK = 8 << 20
_CONCURRENCY = 1
_MAX_COPY = 5 << 30  # S3 cannot copy larger files

# Litestream reads the time of the last commit from these metadata. Azure allows no hyphen.
_TIME = {"s3": "litestream-timestamp", "gs": "litestream-timestamp", "az": "litestreamtimestamp"}

# Parameters of Litestream's URLs, which have the same names in obstore.
_S3_PARAMETERS = ("endpoint", "region")

IS_MOUNTED = "Is the disk mounted?"


class BackupError(LiteFSError):
    """The storage cannot be reached, refuses access, or contains something unexpected."""


class DamagedBackup(BackupError):
    """A file in the backup is incomplete, or contains something else. `path` is None if the file is unknown."""

    def __init__(self, message: str, path: str | None = None) -> None:
        super().__init__(message)
        self.path = path


class MissingFile(DamagedBackup):
    """A file of the backup does not exist."""


class Conflict(BackupError):
    """Another node writes this backup, or an earlier attempt has succeeded. Take over again."""


@dataclass(frozen=True, slots=True, order=True)
class StoredFile:
    """A file with the transactions `first` to `last`. `size` is in bytes."""

    first: int
    last: int
    level: int
    size: int
    path: str

    def __str__(self) -> str:
        return self.path


@dataclass(frozen=True, slots=True)
class OwnerMark:
    """A small file of our own, and what identifies this version of it."""

    content: bytes
    version: Any


class BackupStore:
    """The backup of one database. `url` is that of Litestream, and can have its parameters.

    A missing directory is created, unless `mkdir` is False. All methods raise BackupError.
    """

    def __init__(self, url: str, *, mkdir: bool = True) -> None:
        self.url = url
        self._scheme = urlsplit(url).scheme
        self._store = _open(url, mkdir=mkdir)
        # Like Litestream, this does not decode the path: "my db" is in "my%20db".
        self._directory = Path(urlsplit(url).path) if isinstance(self._store, LocalStore) else None

    def files(self, level: int, after: int = 0, until: int | None = None) -> list[StoredFile]:
        """Return a level's files that end after the TXID `after` and begin at `until` at the latest, sorted by TXID.

        Merged files that begin much earlier are left out.
        """
        return sorted(file for file in self.each_file(level, after, until) if file.last > after)

    def each_file(self, level: int, after: int = 0, until: int | None = None) -> Iterator[StoredFile]:
        """Yield the files of a level, which can be millions, in any order."""
        prefix = self._prefix(level)
        start = max(0, after - MAX_TRANSACTIONS)
        with _errors(self.url):
            for path, size in self._list(prefix, f"{prefix}/{start:016x}"):
                if match := _NAME.fullmatch(path.rpartition("/")[2]):
                    first, last = int(match[1], 16), int(match[2], 16)
                    if until is None or first <= until:
                        yield StoredFile(first, last, level, size, path)
                    elif self._directory is None:  # sorted
                        return

    def _prefix(self, level: int) -> str:
        return f"{level:04x}" if self._scheme == "s3" else f"ltx/{level}"

    def _list(self, prefix: str, start: str) -> Iterator[tuple[str, int]]:
        """Yield the path and the size of each file whose path sorts after `start`."""
        if self._directory is None:
            for objects in obstore.list(self._store, prefix, offset=start, chunk_size=1000):
                yield from ((each["path"], each["size"]) for each in objects)
            return
        with suppress(FileNotFoundError), os.scandir(self._directory / prefix) as entries:
            for entry in entries:
                if (path := f"{prefix}/{entry.name}") > start:
                    with suppress(FileNotFoundError):
                        yield path, entry.stat().st_size

    def header(self, file: StoredFile) -> Header:
        with _errors(self.url, file.path):
            return parse_header(bytes(obstore.get_range(self._store, file.path, start=0, end=HEADER.size)))

    def open(
        self, file: StoredFile, part: int = _CHUNK // 2, on_read: Callable[[int], object] = lambda size: None
    ) -> tuple[Header, Iterator[Page]]:
        """Return the header and the pages of a file, which is read in parts of this size."""
        with _errors(self.url, file.path):
            header, pages = decode(self._read(file, part, on_read))
        return header, self._checked(file, pages)

    def _checked(self, file: StoredFile, pages: Iterator[Page]) -> Iterator[Page]:
        with _errors(self.url, file.path):
            yield from pages

    def _read(self, file: StoredFile, part: int, on_read: Callable[[int], object]) -> Iterator[bytes]:
        for start in range(0, file.size, part):
            end = min(file.size, start + part)
            on_read(end - start)
            # A variable would keep this part in memory until the next one.
            yield bytes(obstore.get_range(self._store, file.path, start=start, end=end))

    def write(self, level: int, header: Header, pages: Iterable[Page]) -> StoredFile:
        """Write a file with these transactions. It appears only when it is complete.

        Raise Conflict if there is one. Only snapshots and files of more than 8 MB replace it.
        """
        path = f"{self._prefix(level)}/{header.first:016x}-{header.last:016x}.ltx"
        moment = datetime.fromtimestamp(header.time / 1000, UTC)
        attributes = {_TIME[self._scheme]: moment.isoformat()} if self._scheme in _TIME else None
        if self._directory is not None and not self._directory.is_dir():
            raise BackupError(f"{self.url} does not exist any more. {IS_MOUNTED}")
        with _errors(self.url):
            size = self._put(path, encode(header, pages), attributes, is_new=level != SNAPSHOTS)
            if self._directory is not None:
                local = self._directory / path
                os.utime(local, (moment.timestamp(), moment.timestamp()))
                sync(local)
                sync(local.parent)
        return StoredFile(header.first, header.last, level, size, path)

    def _put(self, path: str, content: Iterator[bytes], attributes: Any, *, is_new: bool) -> int:
        """Write the content, and return its size."""
        start = bytearray()
        for chunk in content:
            start += chunk
            if len(start) >= _CHUNK:
                break
        else:
            self._put_at_once(path, bytes(start), attributes, is_new=is_new)
            return len(start)
        # Without close(), nothing appears. put() would end with a panic if `content` used obstore, too.
        writer = obstore.open_writer(
            self._store, path, attributes=attributes, buffer_size=_CHUNK, max_concurrency=_CONCURRENCY
        )
        size = writer.write(start)
        del start
        for chunk in content:
            size += writer.write(chunk)
        writer.close()
        return size

    def _put_at_once(self, path: str, content: bytes, attributes: Any, *, is_new: bool) -> None:
        mode: Any = "create" if is_new else "overwrite"
        if self._directory is not None and is_new:
            # Not all file systems have the hard links that obstore needs for mode="create".
            if exists(self._directory / path):
                raise Conflict(f"{path} already exists.")
            mode = "overwrite"
        try:
            obstore.put(self._store, path, content, attributes=attributes, mode=mode)
        except exceptions.AlreadyExistsError as error:
            raise Conflict(f"{path} already exists.") from error

    def delete(self, files: Sequence[StoredFile]) -> None:
        self._delete([file.path for file in files])

    def _delete(self, paths: Sequence[str]) -> None:
        for start in range(0, len(paths), 1000):
            with suppress(MissingFile), _errors(self.url):
                obstore.delete(self._store, paths[start : start + 1000])

    def set_aside(self, files: Iterable[StoredFile]) -> None:
        """Move files to a directory that Litestream does not read."""
        directory = f"{_LOST}/{time.time():.0f}"
        for file in files:
            with suppress(MissingFile), _errors(self.url, file.path):
                if file.size < _MAX_COPY:
                    obstore.rename(self._store, file.path, f"{directory}/{file.path}")
                else:
                    obstore.delete(self._store, file.path)

    def delete_set_aside(self, before: float) -> None:
        """Delete what was set aside before this Unix time."""
        with _errors(self.url):
            paths = [each["path"] for objects in obstore.list(self._store, _LOST, chunk_size=1000) for each in objects]
        self._delete([path for path in paths if path.split("/")[1] < f"{before:.0f}"])

    def mark(self, name: str) -> OwnerMark | None:
        """Return a small file of our own; None if there is none."""
        with suppress(MissingFile), _errors(self.url, name):
            found = obstore.get(self._store, name)
            return OwnerMark(bytes(found.bytes()), {key: found.meta[key] for key in ("e_tag", "version")})
        return None

    def replace_mark(self, name: str, content: bytes, known: OwnerMark | None) -> OwnerMark | None:
        """Replace the mark. Return None if another node has changed it since it was read."""
        mode: Any = "create" if known is None else {key: value for key, value in known.version.items() if value}
        if self._directory is not None:  # directories have no conditional writes
            if self.mark(name) != known:
                return None
            mode = "overwrite"
        with _errors(self.url), suppress(exceptions.AlreadyExistsError, exceptions.PreconditionError):
            obstore.put(self._store, name, content, mode=mode)
        # An earlier attempt may have succeeded although its answer was lost.
        found = self.mark(name)
        return found if found is not None and found.content == content else None


@contextmanager
def _errors(url: str, path: str | None = None) -> Iterator[None]:
    """Turn errors of the storage into BackupError. `path` is the file that is read."""
    try:
        yield
    except FormatError as error:
        raise DamagedBackup(f"{path} in {url} is damaged: {error}.", path) from error
    except (exceptions.BaseError, NotImplementedError, OSError) as error:
        if isinstance(error, OSError) and error.errno:  # not in the backup
            raise
        if isinstance(error, FileNotFoundError):
            raise MissingFile(f"{path} in {url} is missing.", path) from error
        raise BackupError(f"{url}: {_reason(str(error))}") from error


def _reason(text: str) -> str:
    """Return the reason from an error of obstore, without the request and its duration, which differ each time."""
    reason, _, details = text.partition("\n\nDebug source")
    if found := re.search(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", reason, re.DOTALL):
        return f"{found[2]} ({found[1]})"
    causes = re.findall(r'message: "([^"]+)"', details)
    return ": ".join([reason.rpartition(" - ")[2].strip(), *causes[-1:]])


def database_url(url: str, database: str) -> str:
    """Return the URL of a database in the backup of a site, for Litestream, too."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(path=f"{parts.path.rstrip('/')}/{quote(database)}"))


def _open(url: str, *, mkdir: bool) -> ObjectStore:
    parts = urlsplit(url)
    if parts.scheme == "file":
        if not mkdir and not os.path.isdir(parts.path):
            raise BackupError(f"{url} does not exist. {IS_MOUNTED}")
        try:
            return LocalStore(parts.path, mkdir=True)
        except (exceptions.BaseError, OSError, ValueError) as error:
            raise BackupError(f"{url}: {_reason(str(error))}") from error
    parameters = {name: values[-1] for name, values in parse_qs(parts.query).items()}
    config: dict[str, Any] = {}
    if parts.scheme == "s3":
        config = {name: parameters[name] for name in _S3_PARAMETERS if name in parameters}
        if "forcePathStyle" in parameters:
            is_virtual = parameters["forcePathStyle"].lower() not in ("1", "true")
            config["virtual_hosted_style_request"] = is_virtual
            if is_virtual and "endpoint" in config:
                config["endpoint"] = config["endpoint"].replace("://", f"://{parts.netloc}.", 1)
    is_plain = parameters.get("endpoint", "").startswith("http://")
    options: dict[str, Any] = {
        "config": config or None,
        # The timeout is that of a whole request, with up to 8 MB.
        "client_options": {"allow_http": is_plain, "timeout": "120s", "connect_timeout": "10s"},
        "retry_config": {"max_retries": 2, "retry_timeout": timedelta(seconds=30)},
    }
    try:
        return from_url(parts._replace(query="").geturl(), **options)
    except exceptions.BaseError as error:
        raise BackupError(f"{url}: {error}") from error
