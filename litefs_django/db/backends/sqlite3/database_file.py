"""A database on the mount: its path, and this node's role as the file shows it."""

import fcntl
import os
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote

from django.core.exceptions import ImproperlyConfigured

from litefs_django import metrics
from litefs_django.cluster.standby.received_file import ReceivedFile
from litefs_django.conf.directories import is_disk_full
from litefs_django.conf.own_litefs import mount_of
from litefs_django.conf.settings import LiteFSSettings
from litefs_django.conf.validators import database_name_problem
from litefs_django.db.backends.sqlite3.error_handling import DiskFull, LiteFSUnavailable
from litefs_django.db.command_note import add_command_note
from litefs_django.exceptions import NotPrimaryError
from litefs_django.ipc.node_file import NodeFile, is_litefs_up
from litefs_django.ipc.readers_file import ReadersFile
from litefs_django.ipc.write_counters import WriteCounters, writes_path
from litefs_django.litefs.mount import WRITABLE, LiteFSMount
from litefs_django.litefs.transaction_files import find_last_txid
from litefs_django.system.errors import MountError

# One reader for all connections of a process.
_node_file = lru_cache(maxsize=None)(NodeFile)
# The last TXID that this process has seen of each database.
_last_txids: dict[Path, int] = {}
# The last results of `find_descriptor`. Searching takes long in a server with many sockets.
_last_descriptors: dict[tuple[Path, str], int | None] = {}


# In these three, `generation` is only a key of the cache: each generation of the mount may have new files.
@lru_cache(maxsize=16)
def _open_received_file(run_path: Path, generation: int | None) -> ReceivedFile:
    return ReceivedFile(run_path)


@lru_cache(maxsize=64)
def _open_writes_file(run_path: Path, database: str, generation: int | None) -> WriteCounters:
    return WriteCounters(writes_path(run_path, database))


@lru_cache(maxsize=16)
def _open_readers_file(run_path: Path, generation: int | None) -> ReadersFile:
    return ReadersFile(run_path)


class Role(Enum):
    """This node's role for a database on the connection's mount."""

    PRIMARY = "primary"
    REPLICA = "replica"
    GONE = "gone"  # nothing is mounted, or another mount


@dataclass(frozen=True, slots=True)
class DatabaseFile:
    """A database on the mount, as all its connections share it."""

    alias: str
    path: Path
    settings: LiteFSSettings
    mount: LiteFSMount
    node_file: NodeFile

    def uri(self, mode: str) -> str:
        """Return SQLite's URI for "ro" or "rw". Neither creates a missing file."""
        return f"file:{quote(str(self.path))}?mode={mode}"

    def find_descriptor(self, suffix: str, device: int) -> int | None:
        """Return SQLite's descriptor of the database, its "-shm" or its "-wal" on this mount; None if it is closed.

        Always use this one. Linux releases all locks that a process has on a file when the process closes any
        descriptor of it (https://sqlite.org/howtocorrupt.html, section 2.2). Another process could then remove the WAL
        that this one still uses. The descriptor stays open as long as any connection that has the database open now.
        """
        descriptor = _last_descriptors.get((self.path, suffix))
        if descriptor is None or not self._is_descriptor(descriptor, suffix, device):
            descriptor = next(self.find_descriptors(suffix, device), None)
            _last_descriptors[self.path, suffix] = descriptor
        return descriptor

    def find_descriptors(self, suffix: str, device: int) -> Iterator[int]:
        """Yield all such descriptors. Each connection has its own one of the "-wal" file."""
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            if self._is_descriptor(descriptor, suffix, device):
                yield descriptor

    def _is_descriptor(self, descriptor: int, suffix: str, device: int) -> bool:
        try:
            # Only the name, because MOUNT_PATH may contain symbolic links.
            if not os.readlink(f"/proc/self/fd/{descriptor}").endswith(f"/{self.path.name}{suffix}"):
                return False
            is_readable = not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_PATH
            return is_readable and os.fstat(descriptor).st_dev == device
        except OSError:  # another thread has closed it, or its LiteFS has stopped
            return False

    def role(self, device: int) -> Role:
        """Return this node's role now. Costs one stat. `device` is the st_dev of the mount."""
        try:
            return self.role_by(os.stat(self.path), device)
        except OSError:
            return Role.GONE

    def role_by(self, status: os.stat_result, device: int) -> Role:
        """Return the role that the file's status shows.

        LiteFS shows its role in the file's mode (fuse/database_node.go). A LiteFS that was suspended can show an old
        one when it resumes, so the lease must be valid, too.
        """
        if status.st_dev != device:
            return Role.GONE
        return Role.PRIMARY if status.st_mode & WRITABLE and self.has_valid_lease() else Role.REPLICA

    def is_primary(self) -> bool:
        """True if this node may write now, or create the file. Raise MountError when LiteFS does not answer.

        While the role is being confirmed, another node may be the primary, and have newer data.
        """
        return self.has_valid_lease() and self.node_file.is_confirmed() and self.mount.is_primary(self.path.name)

    def has_valid_lease(self) -> bool:
        """False if this node's lease has expired. An unlisted node is alone, or has a lease that cannot be read."""
        return not self.settings.cluster.is_listed or self.node_file.has_valid_lease()

    def received_file(self, generation: int | None) -> ReceivedFile:
        """Return what the standby has received, in this generation of the mount. Raise LiteFSUnavailable."""
        run_path = self.settings.run_path
        if not self.settings.cluster.is_listed:
            return ReceivedFile(None)
        try:
            # The supervisor begins a new generation if it replaces the file.
            return _open_received_file(run_path, generation) if is_litefs_up(generation) else ReceivedFile(run_path)
        except OSError as error:
            raise LiteFSUnavailable(f"Nothing was written: cannot read the state of the standby: {error}") from error

    def readers_file(self, generation: int | None) -> ReadersFile:
        """Return the file that says when new reads wait. The supervisor may replace it between two generations."""
        return _open_readers_file(self.settings.run_path, generation)

    def writes_file(self, generation: int | None) -> WriteCounters:
        """Return the file in which writers report to the supervisor, in this generation of the mount. Raise OSError."""
        return _open_writes_file(self.settings.run_path, self.path.name, generation)

    def last_txid(self) -> int:
        """Return the TXID of the last transaction on the primary. Raise MountError when LiteFS does not answer."""
        known = _last_txids.get(self.path, 0)
        txid = find_last_txid(self.settings.data_path, self.path.name, known) if known else None
        if txid is None:
            position = self.mount.position(self.path.name)
            if position is None:
                raise MountError(f"LiteFS no longer serves {self.path}")
            txid = position.txid
        self.remember_txid(txid)
        return txid

    def remember_txid(self, txid: int) -> None:
        """Let the next `last_txid` start its search here."""
        _last_txids[self.path] = txid

    def as_not_primary_error(self, why: str = "") -> NotPrimaryError:
        """Return the error for a write on this node: with `why`, a sentence, if given, and the primary."""
        cluster = self.settings.cluster
        try:
            name = self.mount.primary_name()
        except MountError:
            name = None
        # LiteFS names no primary while it is not connected. A fixed one is known nevertheless.
        is_away = name is None and cluster.primary not in (None, cluster.this_name)
        primary = self.settings.cluster.find_primary(cluster.primary if is_away else name)
        if primary is None:
            where = f"The primary is {name!r}." if name else "No primary is known."
        else:
            url = f" ({primary.url})" if primary.url else ""
            state = ", which does not answer" if is_away else ""
            where = f"The primary is {primary.name!r}{url}{state}."
        metrics.increment(metrics.refused_writes, self.alias)
        what = f"Database {self.alias!r} cannot be written on node {cluster.this_name!r}."
        message = f"{what} {why} {where}" if why else f"{what} {where}"
        error = NotPrimaryError(message, self.alias, cluster.this_node, primary)
        add_command_note(error)
        return error

    def as_disk_full_error(self) -> DiskFull:
        return DiskFull(f"The disk is full: LiteFS cannot write to {self.settings.data_path}. Nothing was written.")

    def is_disk_full(self) -> bool:
        """True if LiteFS has no room left. False if this user may not enter DATA_PATH."""
        return is_disk_full(self.settings.data_path)


# A cache, because each request asks for its database.
_located: dict[tuple[str, str | Path], DatabaseFile] = {}


def locate_database(alias: str, name: str | Path, settings: LiteFSSettings) -> DatabaseFile:
    """Return the database of this NAME. Raise ImproperlyConfigured if LiteFS cannot hold one of that name."""
    file = _located.get((alias, name))
    if file is not None and file.settings is settings:
        return file
    path = settings.mount_path / name
    is_on_mount = path.parent == settings.mount_path
    what = database_name_problem(path.name) if is_on_mount else 'is not on LITEFS["MOUNT_PATH"]'
    if what:
        raise ImproperlyConfigured(f"NAME of database {alias!r}: {str(name)!r} {what}. Use a plain file name.")
    file = DatabaseFile(
        alias=alias,
        path=path,
        settings=settings,
        mount=mount_of(settings),
        node_file=_node_file(settings.run_path),
    )
    _located[alias, name] = file
    return file
