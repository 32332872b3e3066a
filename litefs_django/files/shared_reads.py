"""Reads a shared directory from its database, which is several times faster than through the mount.

If the database lacks a file, the mount decides: it also has the files that are being written, and waits for those
that have not reached this node yet. It also resolves links. While the mount reads any file from the primary, all reads
go through it.
"""

import io
import os
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation

from litefs_django.conf import site_conf
from litefs_django.db import current_request
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.store import Store
from litefs_django.directories.tree import Tree, TreeEntry
from litefs_django.files.chunk_reader import BLOCK_SIZE, MEGABYTE, ChunkReader, Chunks, megabytes_per_query
from litefs_django.ipc import shared_mounts


class SharedFile(NamedTuple):
    """A file in the database of the shared directories."""

    store: Store
    path: str
    entry: TreeEntry

    def open(self) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self), BLOCK_SIZE)


def find(path: str) -> SharedFile | None:
    """Return the file at an absolute and normalized path, or None if the caller has to use the mount."""
    if not apps.ready or not site_conf.is_enabled():
        return None
    settings = site_conf.get_settings()
    for name, root in settings.shared_directories:
        if path.startswith(f"{root}/") and not has_backlog():
            store = Store(name)
            relative = path.removeprefix(os.fspath(root))
            # Async code may use a disk, but no database. A name may also not be UTF-8.
            with suppress(SynchronousOnlyOperation, UnicodeError):
                entry = _query(store, lambda tree: tree.find(relative))  # noqa: B023
                return SharedFile(store, relative, entry) if entry and entry.is_file else None
    return None


def has_backlog() -> bool:
    """Return True while the mount reads any file from the primary, because this node's copy is too old."""
    return site_conf.is_enabled() and bool(shared_mounts.backlog_txid(site_conf.get_settings().run_path))


def _query[T](store: Store, read: Callable[[Tree], T]) -> T:
    with current_request.without_forwarding():  # no view runs twice because of a file
        return store.query(read)


class _Reader(ChunkReader):
    def __init__(self, file: SharedFile) -> None:
        super().__init__(file.path, file.entry.size)
        self._file = file

    def _fetch(self, position: int, *, is_sequential: bool) -> Chunks:
        megabytes = megabytes_per_query() if position else 1
        first = position // CHUNK_SIZE
        count = megabytes * MEGABYTE // CHUNK_SIZE
        last = min(first + count - 1, (self._size - 1) // CHUNK_SIZE)
        contents = _query(self._file.store, lambda tree: tree.chunks(self._file.entry, first, last))
        return [(number * CHUNK_SIZE, content) for number, content in enumerate(contents, first)]
