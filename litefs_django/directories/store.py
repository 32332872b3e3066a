"""One shared directory, as this node reads and changes it. All methods raise OSError."""

import errno
import logging
import os
import stat
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import IO, Any

from django.db import DatabaseError

from litefs_django import node
from litefs_django.conf import site_conf
from litefs_django.directories import calls, database, replica
from litefs_django.directories.changes import NO_FILE, NewFile
from litefs_django.directories.database import CHUNK_SIZE
from litefs_django.directories.primary_tree import NoAnswer, PrimaryTree
from litefs_django.directories.tree import Tree, TreeEntry, as_error, new_id
from litefs_django.ipc import shared_mounts
from litefs_django.ipc.shared_mounts import MAX_FILE_SIZE
from litefs_django.system.errors import MountError

logger = logging.getLogger("litefs_django.directories")


PART_SIZE = 8 * CHUNK_SIZE  # bytes in one transaction; other files are stored in between
_SENT_PART_SIZE = 2 * CHUNK_SIZE  # a call to the primary needs several copies of its data
_READ_TIMEOUT = 5.0  # seconds for LiteFS to restart, or for the primary to answer
_PAUSE = 0.05

# Each connection and each part takes memory.
_readers = threading.BoundedSemaphore(3)
_writers = threading.BoundedSemaphore(2)
_next_writer = threading.Lock()  # a semaphore alone would go straight back to a large file's next part


class Store:
    """The shared directory with this name. `on_outcome` gets the result of each change. A replica uses `send`."""

    def __init__(
        self,
        name: str,
        on_outcome: Callable[[calls.AppliedChange], None] = lambda outcome: None,
        send: calls.Sender = calls.send_to_server,
    ) -> None:
        self.name = name
        self._on_outcome = on_outcome
        self._send = send

    def observed(self, on_change: Callable[[], None]) -> Store:
        """Return the same directory, which also calls this function after each transaction."""

        def on_outcome(outcome: calls.AppliedChange) -> None:
            self._on_outcome(outcome)
            on_change()

        return Store(self.name, on_outcome, self._send)

    def catch_up(self, path: str) -> bool:
        """Show what the primary has now at and below this path. Return True if that may have changed anything."""
        return self._catch_up(self._key(path))

    def catch_up_with_rows(self, path: str) -> bool:
        """Call `catch_up`, unless a recent answer shows that this node has every file that its rows can name."""
        return database.is_on_litefs() and not replica.is_ahead_of_rows() and self.catch_up(path)

    def _catch_up(self, key: str) -> bool:
        return database.is_on_litefs() and replica.catch_up(key)

    def _key(self, path: str) -> str:
        return f"{self.name}/{path.removeprefix('/')}" if path else self.name

    def query[T](self, read: Callable[[Tree], T], path: str = "") -> T:
        """Return the result of a function that reads this path."""
        return self._query_newest(read, self._key(path))

    def _query_newest[T](self, read: Callable[[Tree], T], key: str) -> T:
        """Read the primary's copy while this node's is known to be too old for the key."""
        deadline = time.monotonic() + _READ_TIMEOUT
        while replica.backlog.has(key):
            try:
                return read(PrimaryTree(self.name))
            except NoAnswer as error:
                if time.monotonic() > deadline:  # reads must work without a primary
                    logger.warning("the shared directories lack the newest changes on this node: %s", error)
                    replica.backlog.clear()
                time.sleep(_PAUSE)
        return self._query_here(read)

    def _query_here[T](self, read: Callable[[Tree], T]) -> T:
        deadline = time.monotonic() + _READ_TIMEOUT
        while True:
            try:
                with _readers, database.connected() as connection:
                    return self._query(connection, read)
            except (DatabaseError, MountError) as error:
                if time.monotonic() > deadline:
                    logger.error("cannot read the shared directory %r: %s", self.name, error)
                    raise as_error(errno.EIO) from error
                time.sleep(_PAUSE)

    def _query[T](self, connection: Any, read: Callable[[Tree], T]) -> T:
        try:
            with connection.cursor() as cursor:
                return read(Tree(cursor, self.name))
        except DatabaseError:
            if _has_tables(connection):
                raise
        return read(Tree(None, self.name))

    def find(self, path: str) -> TreeEntry | None:
        return self.query(lambda tree: tree.find(path), path)

    def full_path(self, path: str) -> str | None:
        return self.query(lambda tree: tree.full_path(path), path)

    def has_mark(self, mark: str, path: str = "") -> bool:
        return self.query(lambda tree: tree.has_mark(mark), path)

    def read(self, entry: TreeEntry, offset: int, size: int) -> bytes:
        key = entry.content or ""
        try:
            return self._query_newest(lambda tree: tree.read(entry, offset, size), key)
        except OSError as error:
            # The entry may have come from the primary, before its content.
            if error.errno != errno.ESTALE or not self._catch_up(key):
                raise
        return self._query_newest(lambda tree: tree.read(entry, offset, size), key)

    def copy(self, entry: TreeEntry, target: IO[bytes]) -> None:
        for offset in range(0, entry.size, PART_SIZE):
            target.write(self.read(entry, offset, PART_SIZE))
        target.flush()

    def change(self, name: str, *arguments: Any, paths: Sequence[str] = ("",)) -> None:
        """Call a method of `Changes` that changes these paths. Return when that is saved, and this node shows it."""
        self._announce(self._call(name, arguments), paths)

    def part_size(self) -> int:
        """Return the bytes for one transaction."""
        return PART_SIZE if not database.is_on_litefs() or node.is_primary() else _SENT_PART_SIZE

    def save(self, path: str, source: int, entry: TreeEntry, replaces: str | None, mark: str = "") -> TreeEntry:
        """Store the first `entry.size` bytes of the file with this descriptor. `Changes.store` explains the rest."""
        if entry.size > MAX_FILE_SIZE:
            raise as_error(errno.EFBIG)
        content = new_id()
        part_size = self.part_size()
        *offsets, last = range(0, entry.size or 1, part_size)

        def part(offset: int) -> Callable[[], bytes]:
            return lambda: os.pread(source, min(part_size, entry.size - offset), offset)

        try:
            for offset in offsets:
                self._call("add_part", [content, offset], part(offset))
            arguments = [path, content, entry.size, entry.mode, entry.modified, replaces, mark]
            outcome = self._call("store", arguments, part(last))
        except OSError as error:
            # Without a primary, this would only wait again. The parts then expire by themselves.
            if offsets and error.errno not in (errno.EROFS, errno.EIO):
                with suppress(OSError):
                    self._call("abandon", [content])
            raise
        self._announce(outcome, [path])
        return entry._replace(content=content, identity="")  # the primary has chosen that

    def add_link(self, path: str, target: bytes, modified: int, mark: str = "") -> TreeEntry:
        """Create a symbolic link. links.py has the format of `target`."""
        entry = TreeEntry(stat.S_IFLNK | 0o777, len(target), modified, modified, new_id())
        arguments = [path, entry.content, entry.size, entry.mode, modified, NO_FILE, mark]
        self._announce(self._call("store", arguments, lambda: target), [path])
        return entry

    def read_link(self, entry: TreeEntry) -> bytes:
        return self.read(entry, 0, entry.size)

    def add_files(self, files: Sequence[NewFile], data: bytes) -> None:
        """Call `Changes.add_files`."""
        outcome = self._call("add_files", [files], lambda: data)
        self._announce(outcome, [file.path for file in files])

    def sweep(self) -> None:
        self._call("sweep", [])

    def _call(self, name: str, arguments: Any, read_data: Callable[[], bytes] = lambda: b"") -> calls.AppliedChange:
        """Run a change when it is its turn. Only then read its data, so that waiting changes need no memory."""
        with _next_writer:
            _writers.acquire()
        try:
            outcome = calls.run(self.name, name, arguments, read_data(), self._send)
        finally:
            _writers.release()
        self._on_outcome(outcome)
        return outcome

    def _announce(self, outcome: calls.AppliedChange, paths: Sequence[str]) -> None:
        """Wait until this node shows a change, and let the middleware add it to the visitor's position cookie."""
        if not database.is_on_litefs():
            return
        settings = site_conf.get_settings()
        if not replica.show(outcome.txid, map(self._key, paths), settings.forwarding_timeout):
            logger.error("a change of the shared directory %r is saved, but has not reached this node", self.name)
            # The caller would go on with a file that it cannot find, or with the old content.
            raise as_error(errno.EIO)
        with suppress(OSError):  # the supervisor reports a RUN_PATH that is not writable
            shared_mounts.record_change(settings.run_path)


def _has_tables(connection: Any) -> bool:
    """Return False before the first transaction. Raise MountError or DatabaseError if that is unknown."""
    if database.is_on_litefs() and not connection.database_file.mount.has_file(database.NAME):
        return False
    return bool(connection.introspection.table_names())
