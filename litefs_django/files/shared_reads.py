"""Reads a shared directory from its database, which is several times faster than through the mount.

If the database lacks a file, the mount decides: it also has the files that are being written, and waits for those
that have not reached this node yet. While the mount reads any file from the primary, all reads go through it.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation

from litefs_django import conf
from litefs_django._litefs import shared_mounts
from litefs_django.db import current_request
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Entry, Tree
from litefs_django.files import read_ahead
from litefs_django.files.chunk_reader import BLOCK_SIZE, ChunkReader

T = TypeVar("T")


class SharedFile(NamedTuple):
    store: Store
    path: str
    entry: Entry

    def open(self) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self), BLOCK_SIZE)


def find(path: str) -> SharedFile | None:
    """`path` is absolute and normalized."""
    if not apps.ready or not conf.is_enabled():
        return None
    settings = conf.get_settings()
    for name, root in settings.shared_directories:
        if path.startswith(f"{root}/") and not shared_mounts.backlog_txid(settings.run_path):
            store = Store(name)
            relative = path.removeprefix(os.fspath(root))
            # Async code may use a disk, but no database. A name may also not be UTF-8.
            with suppress(SynchronousOnlyOperation, UnicodeError):
                entry = _query(store, lambda tree: tree.find(relative))  # noqa: B023
                return SharedFile(store, relative, entry) if entry and entry.content else None
    return None


def _query(store: Store, read: Callable[[Tree], T]) -> T:
    with current_request.without_forwarding():  # no view runs twice because of a file
        return store.query(read)


class _Reader(ChunkReader):
    def __init__(self, file: SharedFile) -> None:
        super().__init__(file.path, file.entry.size)
        self._file = file

    def _current_chunk(self) -> tuple[int, bytes]:
        position = self._position
        chunks = [each for each in read_ahead.take(self._key) if position < each[0] + len(each[1])]
        if not chunks or position < chunks[0][0]:
            chunks = self._read(position // CHUNK_SIZE, read_ahead.megabytes_per_query() if position else 1)
        read_ahead.keep(self._key, chunks)
        return chunks[0]

    def _read(self, first: int, megabytes: int) -> read_ahead.Chunks:
        count = megabytes * read_ahead.MEGABYTE // CHUNK_SIZE
        last = min(first + count - 1, (self._size - 1) // CHUNK_SIZE)
        contents = _query(self._file.store, lambda tree: tree.chunks(self._file.entry, first, last))
        return [(number * CHUNK_SIZE, content) for number, content in enumerate(contents, first)]
