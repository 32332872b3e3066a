"""Writes, failovers, old images, clones and restarts, with a storage that loses, damages, delays, reorders and refuses.

Afterwards, each second is restored. LITEFS_TEST_SEEDS sets the number of runs.
"""

import math
import os
import random
from bisect import bisect
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from litefs_django.backup import batches, maintenance
from litefs_django.backup.catalog import Catalog
from litefs_django.backup.errors import BackupError, NotInBackup, Refused
from litefs_django.backup.litestream_format import parse_header
from litefs_django.backup.plan import plan
from litefs_django.backup.storage import ListedFile
from litefs_django.backup.store import BackupStore
from tests.support.variants import exhaustive
from tests.unit.backup.simulation import Clock, MemoryStorage, Node, store_of
from tests.unit.backup.test_damage import DAMAGES, destroy
from tests.unit.backup.transactions import PAGE_SIZE, restored

SEEDS = int(os.environ.get("LITEFS_TEST_SEEDS", "8"))
SECONDS = 150
_RARE_SEEDS = [15]  # a late upload replaces a file shortly before its history ends


class BadStorage(MemoryStorage):
    """`whole` has the same files, without damage. `checksums` are those of all states that have arrived."""

    def __init__(self, choose: random.Random) -> None:
        super().__init__()
        self.whole = MemoryStorage()
        self.checksums: set[int] = set()
        self.delayed: list[tuple[str, bytes]] = []
        self.failing: set[int] = set()  # in this second, the requests fail whose paths have one of these remainders
        self.is_delaying = False
        self._choose = choose
        self.fault = self._refuse

    def _is_failing(self, path: str) -> bool:
        return sum(path.encode()) % 3 in self.failing

    def _refuse(self, operation: str, path: str) -> None:
        if self._is_failing(path) and not (operation == "write" and self.is_delaying):
            raise BackupError("The storage refuses.")

    def files(self, directory: str, start: str = "", end: str = "~") -> list[ListedFile]:
        return sorted(super().files(directory, start, end), key=lambda entry: sum(entry.path.encode()) % 7)

    def put(self, path: str, data: bytes) -> None:
        if self._is_failing(path):
            self.delayed.append((path, data))
            raise BackupError("Timed out.")
        self.contents[path] = self.whole.contents[path] = data
        if path.endswith(".ltx"):
            self.checksums.add(parse_header(data).after)

    def delete(self, paths: list[str]) -> None:
        for path in paths:
            super().delete([path])
            self.whole.delete([path])

    def deliver(self) -> None:
        """Let the delayed uploads arrive, in any order."""
        failing, self.failing = self.failing, set()
        self.delayed.sort()
        self._choose.shuffle(self.delayed)
        while self.delayed:
            self.put(*self.delayed.pop())
        self.failing = failing


class Change(NamedTuple):
    at: float
    node: Node
    state: bytes
    checksum: int


class Site:
    """`timeline` has each change of the real site's database.

    `unknown` are the times around a loss of transactions: from the last one before which the backup was complete, until
    it is complete again. The backup cannot know all that the lost machine has done.
    """

    def __init__(self, directory: Path, clock: Clock, choose: random.Random) -> None:
        self.clock, self.choose = clock, choose
        self.storage = BadStorage(choose)
        self.node = Node(directory / "first", store_of(self.storage))
        self.clone: Node | None = None
        self.image: Node | None = None
        self.timeline: list[Change] = []
        self.owners: set[Node] = set()
        self._complete_at = 0.0
        self.unknown: list[tuple[float, float]] = []
        self.events: list[str] = []
        self.write()
        self.second()
        self.began = clock.now

    def write(self) -> None:
        self.clock.sleep(0.1)
        self.node.disk.change(self.choose)
        self._record()

    def _record(self) -> None:
        self.timeline.append(Change(self.clock.now, self.node, self.node.state, self.node.disk.headers[-1].after))

    def second(self) -> None:
        self.clock.next_second()
        self.node.tick()
        if (backup := self.node.backup) is not None:
            self.owners.add(self.node)
            if self.node.error is None and not backup.needs_snapshot:
                self._complete_at = self.timeline[-1].at
                if self._is_unknown:
                    self.unknown[-1] = self.unknown[-1][0], self.clock.now
        if self.clone is not None:
            self.clone.disk.change(self.choose)
            self.clone.tick()
            assert self.clone.backup is None

    def settle(self, seconds: int) -> None:
        self.storage.failing = set()
        self.storage.deliver()
        for _ in range(seconds):
            self.second()

    def happen(self, number: int) -> None:
        choose, storage = self.choose, self.storage
        for _ in range(choose.choice([0, 0, 1, 3])):
            self.write()
        self.second()
        event = choose.choice([*[""] * 14, "refuse", "delay", "work", "work", "work", "deliver", *_NODE_EVENTS])
        if event:
            self.events.append(f"{self.clock.now - self.began:.0f} {event}")
        if event in ("refuse", "delay"):
            storage.failing, storage.is_delaying = set(choose.sample(range(3), choose.randint(1, 3))), event == "delay"
        elif event == "work":
            storage.failing = set()
        elif event == "deliver":
            storage.deliver()
        elif event:
            getattr(self, event)(str(number))

    def damage(self, name: str) -> None:
        if self.choose.random() < 0.7:
            path = self.choose.choice(sorted(self.storage.contents))
            if self.storage.contents[path]:
                destroy(self.storage, path, self.choose.choice(list(DAMAGES)))

    def restart(self, name: str) -> None:
        self.clone = None  # it could not tell itself from the site while that is stopped
        if self.choose.random() < 0.5:
            self.node.stop()
        self.node.start()

    def failover(self, name: str) -> None:
        self.clone = None
        lacks = min(self.choose.choice([0, 0, 1, 4]), self.node.disk.last - 1)
        self._replace(self.node.replica(name, until=self.node.disk.last - lacks))

    def copy(self, name: str) -> None:
        self.image = self.node.copy(f"image-{name}")

    def start_clone(self, name: str) -> None:
        if self.image is not None:
            self.write()
            self.settle(2)
            if self.node.backup is not None:
                self.clone, self.image = self.image, None
                self.clone.start()

    def start_image(self, name: str) -> None:
        if self.image is not None:
            image, self.image, self.clone = self.image, None, None
            image.start()
            self._replace(image)

    def _replace(self, node: Node) -> None:
        if node.disk.headers != self.node.disk.headers and not self._is_unknown:
            self.unknown.append((self._complete_at, math.inf))
        self.node = node
        self._record()

    @property
    def _is_unknown(self) -> bool:
        return bool(self.unknown) and self.unknown[-1][1] == math.inf

    def has_left_a_trace(self, change: Change) -> bool:
        return change.node in self.owners and change.checksum in self.storage.checksums

    def decide(self) -> None:
        """The admin lets the real site take over."""
        if isinstance(self.node.error, Refused):
            with suppress(BackupError):
                self.node.take_over()


_NODE_EVENTS = ("damage", "restart", "failover", "copy", "start_clone", "start_image")


@pytest.mark.parametrize(
    "seed", [0, *_RARE_SEEDS, *(exhaustive(it) for it in range(1, SEEDS) if it not in _RARE_SEEDS)]
)
def test_each_second(clock: Clock, tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "_MAX_SIZE", 3 * PAGE_SIZE)  # some transactions are larger
    monkeypatch.setattr(maintenance, "_DAY", 70.0)
    site = Site(tmp_path, clock, random.Random(seed))
    for number in range(SECONDS):
        site.happen(number)
        site.decide()
    ended = clock.now
    for _ in range(20):
        site.settle(5)
        site.decide()
    site.node.stop()
    store, whole, target = site.node.store, store_of(site.storage.whole), tmp_path / "restored"
    destroyed = {path for path, data in whole.storage.contents.items() if site.storage.contents.get(path) != data}
    assert restored(store, target) == site.node.state, site.events
    exact = 0
    for second in range(int(site.began), int(ended) + 3):
        at, where = second + 0.999, (second - int(site.began), site.events)
        index = bisect(site.timeline, at, key=lambda change: change.at) - 1
        is_unknown = any(start < at < end for start, end in site.unknown)
        try:
            found = restored(store, target, at)
        except NotInBackup:
            assert is_unknown or _needs(whole, at, destroyed), where
            continue
        while is_unknown and found != site.timeline[index].state and not site.has_left_a_trace(site.timeline[index]):
            index -= 1
        assert found == site.timeline[index].state, where
        exact += 1
    assert exact > SECONDS / 3 or any(path.startswith("ltx/9") for path in destroyed)


def _needs(whole: BackupStore, at: float, destroyed: set[str]) -> bool:
    """Return True if a moment needs a destroyed file: as a part of it, or as the proof that it is the right one."""
    catalog = Catalog(whole)
    try:
        chosen = plan(catalog, at)
    except NotInBackup:  # no transactions are stored while the backup has no snapshot
        return catalog.all_snapshots[0].path in destroyed and at * 1000 < catalog.header(catalog.all_snapshots[1]).time
    following = catalog.files(chosen.history, 0, chosen.end.last)[:1]
    records = {path for path in destroyed if path.endswith(".json")}
    return bool(records or destroyed & {file.path for file in (*chosen.files, *following)})
