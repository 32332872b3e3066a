"""The files in the backup of one database, as Litestream arranges them (DESIGN.md, "Files")."""

import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, urlsplit, urlunsplit

from litefs_django.backup.bucket import Bucket
from litefs_django.backup.directory import Directory
from litefs_django.backup.errors import BackupError, DamagedBackup, LateFile
from litefs_django.backup.litestream_format import SECOND, FormatError, StoredHeader, decode, encode, parse_header
from litefs_django.backup.old_formats import complete_header
from litefs_django.backup.storage import Storage
from litefs_django.litefs.transaction_files import HEADER, Page
from litefs_django.system.threads import run_in_thread

SNAPSHOTS = 9
MERGED = (1, 2, 3)
MAX_TRANSACTIONS = 10_000  # in a file of level 0
LOST = "lost"

# A TXID in the storage is the number of its history, followed by 48 bits of LiteFS's TXID.
_TXID_BITS = 48
_MAX_TXID = (1 << _TXID_BITS) - 1
_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.ltx")
_READERS = 16
_READ_SIZE = 4 << 20
_MOVED = b"This file was moved to the directory lost.\n"


class StoredFile(NamedTuple):
    """A file with LiteFS's transactions `first` to `last`. `size` is in bytes. `version` changes with the content."""

    first: int
    last: int
    level: int
    history: int
    size: int
    path: str
    version: str

    def __str__(self) -> str:
        return self.path


class BackupStore:
    """The backup of one database. `url` is that of Litestream, and can have its parameters.

    A missing directory is created, unless `mkdir` is False. A read that fails is repeated for `retry_timeout` seconds.
    All methods raise BackupError.
    """

    def __init__(self, url: str, *, mkdir: bool = True, retry_timeout: float = 0.0) -> None:
        self.url = url
        parts = urlsplit(url)
        self.is_directory = parts.scheme == "file"
        self._prefix = "{:04x}" if parts.scheme == "s3" else "ltx/{}"
        # Like Litestream, this does not decode the path: "my db" is in "my%20db".
        self.storage: Storage = (
            Directory(url, Path(parts.path), mkdir=mkdir) if self.is_directory else Bucket(url, retry_timeout)
        )

    def files(
        self, level: int, history: int | None = None, start: int = 0, end: int | None = None, directory: str = ""
    ) -> list[StoredFile]:
        """Return a level's files whose first TXID is from `start` to `end`, of one history or of all.

        The list is sorted by history and last TXID. `directory` is in `lost`, with a slash at the end.
        """
        bounds: tuple[str, ...] = ()
        if history is not None and level != SNAPSHOTS:
            first = history << _TXID_BITS | start
            last = history << _TXID_BITS | (_MAX_TXID if end is None else end)
            bounds = f"{first:016x}", f"{last:016x}~"
        found = []
        for path, size, version in self.storage.files(directory + self._prefix.format(level), *bounds):
            if match := _NAME.fullmatch(path.rpartition("/")[2]):
                first = int(match[1], 16)
                last = int(match[2], 16)
                number = last >> _TXID_BITS
                if history in (None, number):
                    found.append(StoredFile(first & _MAX_TXID, last & _MAX_TXID, level, number, size, path, version))
        return sorted(found, key=lambda file: (file.history, file.last, file.first))

    def header(self, file: StoredFile) -> StoredHeader:
        """Read the header of a file, with LiteFS's TXIDs. Raise DamagedBackup."""
        content = self.storage.read(file.path, 0, HEADER.size) if file.size else b""
        if content == _MOVED:
            raise LateFile(f"{file} in {self.url} was moved.", file.path)
        with self._decoding(file):
            return _as_local(file, parse_header(content))

    def find_header(self, file: StoredFile) -> StoredHeader | None:
        """Return None if the file is damaged or missing."""
        try:
            return self.header(file)
        except DamagedBackup:
            return None

    def read(self, file: StoredFile, part: int = _READ_SIZE) -> Iterator[bytes]:
        """Yield the content in parts of this size."""
        for start in range(0, file.size, part):
            yield self.storage.read(file.path, start, min(file.size, start + part))

    def open(self, file: StoredFile, content: Iterable[bytes] | None = None) -> tuple[StoredHeader, Iterator[Page]]:
        """Return the header and the pages of a file. Both raise DamagedBackup, at the latest after the last page."""
        if file.size == len(_MOVED):
            self.header(file)  # raises LateFile
        with self._decoding(file):
            header, pages = decode(self.read(file) if content is None else content)
            return _as_local(file, header), self._checked(file, pages)

    def verify(self, file: StoredFile) -> None:
        """Read the whole file. Raise DamagedBackup."""
        for _ in self.open(file)[1]:
            pass

    def _checked(self, file: StoredFile, pages: Iterator[Page]) -> Iterator[Page]:
        with self._decoding(file):
            yield from pages

    @contextmanager
    def _decoding(self, file: StoredFile) -> Iterator[None]:
        try:
            yield
        except FormatError as error:
            raise DamagedBackup(f"{file} in {self.url} is damaged: {error}.", file.path) from error

    def write(self, level: int, history: int, header: StoredHeader, pages: Iterable[Page], size: int) -> None:
        """Create or replace the file with these transactions. `size` is at least its size in bytes."""
        first = 1 if level == SNAPSHOTS else history << _TXID_BITS | header.first
        header = replace(header, first=first, last=history << _TXID_BITS | header.last)
        path = f"{self._prefix.format(level)}/{header.first:016x}-{header.last:016x}.ltx"
        self.storage.write(path, encode(header, pages), size, header.time / SECOND)

    def delete(self, files: Iterable[StoredFile]) -> None:
        self.storage.delete([file.path for file in files])

    def copy_to_lost(self, file: StoredFile, replaced_at: int) -> None:
        """Keep a file whose transactions the site has not had since this Unix time."""
        self.storage.write(f"{LOST}/{replaced_at}/{file.path}", self.read(file), file.size)

    def remove(self, file: StoredFile) -> None:
        """Delete a file; if the credentials do not permit that, replace its content."""
        try:
            self.delete([file])
        except BackupError:
            self.storage.write(file.path, [_MOVED], len(_MOVED))

    def read_json(self, path: str) -> dict[str, Any]:
        """Return a small file of our own, with "crc" only if it had one. Raise DamagedBackup, also if it is missing."""
        content = self.storage.read(path)
        try:
            values = dict(json.loads(content))
            if "crc" in values and values["crc"] != _crc(values):
                raise ValueError
        except (ValueError, TypeError) as error:
            raise DamagedBackup(f"{path} in {self.url} is damaged.", path) from error
        return values

    def write_json(self, path: str, values: Mapping[str, Any]) -> None:
        content = json.dumps({**values, "crc": _crc(values)}).encode()
        self.storage.write(path, [content], len(content))


def in_parallel[F, T](work: Callable[[F], T], files: Sequence[F]) -> Iterator[T]:
    """Yield the result for each file, in order. One request after the other cannot keep up with a slow storage."""
    for group in batched(files, _READERS, strict=False):
        for running in [run_in_thread(partial(work, file)) for file in group]:
            yield running.result()


def _crc(values: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps({key: values[key] for key in values if key != "crc"}, sort_keys=True).encode())


def _as_local(file: StoredFile, header: StoredHeader) -> StoredHeader:
    """Return the header with LiteFS's TXIDs. Raise FormatError if it is that of another file."""
    if (header.first & _MAX_TXID, header.last) != (file.first, file.history << _TXID_BITS | file.last):
        raise FormatError("it contains other transactions than its name says")
    return replace(complete_header(header, file.level), first=file.first, last=file.last)


def database_url(url: str, database: str) -> str:
    """Return the URL of a database in the backup of a site, for Litestream, too."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(path=f"{parts.path.rstrip('/')}/{quote(database)}"))
