"""Nodes that write a backup, with a clock that the test moves, so that a day takes milliseconds."""

import random
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from litefs_django.backup.cluster_memory import ClusterMemory
from litefs_django.backup.database_backup import DatabaseBackup
from litefs_django.backup.errors import BackupError, Conflict, MissingFile
from litefs_django.backup.maintenance import Maintenance
from litefs_django.backup.node_record import NodeRecord, TakeoverPermit
from litefs_django.backup.records import read_manifest
from litefs_django.backup.storage import ListedFile
from litefs_django.backup.store import BackupStore
from litefs_django.backup.takeover import Successor
from tests.unit.backup.transactions import Transactions, in_rollback_mode

DAY = 86400.0

_numbers = count()


class Clock:
    """Replaces the functions of `time`. `offset` is an error of the wall clock."""

    def __init__(self) -> None:
        self.now = float(int(time.time() - 400 * DAY))
        self.offset = 0.0

    def time(self) -> float:
        return self.now + self.offset

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def next_second(self) -> None:
        self.now = int(self.now) + 1.02


class MemoryStorage:
    """A Storage. `fault` gets the operation and the path. It can raise an error, or return True to skip a write."""

    def __init__(self) -> None:
        self.contents: dict[str, bytes] = {}
        self.fault: Callable[[str, str], object] = lambda operation, path: None

    def files(self, directory: str, start: str = "", end: str = "~") -> list[ListedFile]:
        self.fault("list", directory)
        first, last = f"{directory}/{start}", f"{directory}/{end}"
        found = list(self.contents.items())
        return [ListedFile(path, len(data), str(hash(data))) for path, data in found if first < path < last]

    def directories(self, directory: str) -> list[str]:
        return sorted({file.path.split("/")[1] for file in self.files(directory)})

    def read(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        self.fault("read", path)
        if path not in self.contents:
            raise MissingFile(f"{path} is missing.", path)
        return self.contents[path][start:end]

    def write(self, path: str, content: Iterable[bytes], size: int, time: float | None = None) -> None:
        data = b"".join(content)
        assert len(data) <= size
        self.fault("write", path)
        self.put(path, data)

    def put(self, path: str, data: bytes) -> None:
        self.contents[path] = data

    def delete(self, paths: Sequence[str]) -> None:
        for path in paths:
            self.fault("delete", path)
            self.contents.pop(path, None)

    def paths(self, part: str) -> list[str]:
        return sorted(path for path in self.contents if path.startswith(part))


def store_of(storage: MemoryStorage) -> BackupStore:
    store = BackupStore("file:///", mkdir=False)
    store.storage = storage
    return store


def refuse(*operations: str) -> Callable[[str, str], None]:
    """Return a fault: these operations fail; without any, all do."""

    def fault(operation: str, path: str) -> None:
        if not operations or operation in operations:
            raise BackupError(f"The storage refuses to {operation} {path}.")

    return fault


class Node:
    """A primary's disk and its backup process. `error` is the one of the last `tick`, or of its maintenance."""

    def __init__(self, directory: Path, store: BackupStore, disk: Transactions | None = None, name: str = "a") -> None:
        self.directory = directory
        self.store = store
        self.disk = disk or Transactions(directory / "ltx")
        self.keep = 30 * DAY
        self.choose = random.Random(directory.name)
        self.name = name
        self.start()

    def start(self) -> None:
        """Begin a new process, as after a restart of litefs_run."""
        self.cluster = ClusterMemory(
            name=self.name, place=str(self.directory), cluster="cluster", cluster_token=f"run {next(_numbers)}"
        )
        self.record = NodeRecord(self.directory, "db", self.store.url)
        self.successor = Successor(self.store, self.disk.directory, self.cluster, self.record)
        self.backup: DatabaseBackup | None = None
        self.error: BackupError | None = None
        self.since = time.time()

    def stop(self) -> None:
        """End the process as SIGTERM does."""
        if self.backup is not None:
            with suppress(BackupError):
                self.backup.finish(round(time.time() * 1000))
                self.backup.owner.release()
        self.backup = None

    def copy(self, name: str, until: int | None = None) -> Node:
        """Return a node that starts from a copy of this disk."""
        directory = self.directory.with_name(name)
        shutil.copytree(self.directory, directory, ignore=shutil.ignore_patterns("ltx"))
        return Node(directory, self.store, self.disk.copy(directory / "ltx", until or self.disk.last), self.name)

    def replica(self, name: str, until: int | None = None) -> Node:
        """Return a node of this cluster that becomes the primary now, with the transactions until this one."""
        directory = self.directory.with_name(name)
        node = Node(directory, self.store, self.disk.copy(directory / "ltx", until or self.disk.last), name)
        node.cluster.cluster_token = self.cluster.cluster_token
        node.keep = self.keep
        return node

    def take_over(self) -> None:
        """Do what litefs_backups --take-over does."""
        manifest = read_manifest(self.store)
        self.record.grant(TakeoverPermit(manifest.token if manifest else "", is_forced=True))
        self.tick()

    def tick(self, *, maintains: bool = True) -> None:
        """Do the work of one second."""
        try:
            if self.backup is None:
                self.backup = self.successor.take_over(self.since)
                self.maintenance = Maintenance(self.backup, self.keep, self.disk.snapshot)
            while not self.backup.store_new(int(time.time())):
                pass
            if maintains:
                self.maintenance.run()
            self.error = BackupError(self.maintenance.error) if self.maintenance.error else None
        except BackupError as error:
            self.error = error
            if isinstance(error, Conflict):
                self.backup = None

    def write(self, seconds: int = 1, *, maintains: bool = True) -> dict[float, bytes]:
        """Write and store two transactions a second. Return the state at the end of each second."""
        states = {}
        for _ in range(seconds):
            for _ in range(2):
                time.sleep(0.1)
                self.disk.change(self.choose)
            # With a real clock, the next second may have begun since the commit.
            states[self.disk.headers[-1].time // 1000 + 0.999] = self.state
            self.wait(1, maintains=maintains)
        return states

    def wait(self, seconds: float, *, maintains: bool = True) -> None:
        now = time.time()
        time.sleep(int(now) + seconds + 0.02 - now)
        self.tick(maintains=maintains)

    @property
    def state(self) -> bytes:
        return in_rollback_mode(self.disk.states[-1])
