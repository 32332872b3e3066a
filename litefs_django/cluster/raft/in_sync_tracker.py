"""Keeps the record of the in-sync nodes (in_sync.py): stores it on each node, and updates it on the primary."""

import asyncio
import json
import logging
import os
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from litefs_django.cluster.raft.follower_watch import INTERVAL, MAX_LAG, FollowerWatch
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.raft_file import NAME as RAFT_FILE
from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.conf.directories import is_disk_full
from litefs_django.ipc.log_format import AS_EVENT
from litefs_django.litefs.positions import Position, Positions, format_positions, has_reached, parse_positions
from litefs_django.litefs.transaction_files import file_name, history_contains, last_positions
from litefs_django.system.atomic_file import reserve_space, write_atomically
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)

NAME = "in_sync.json"
# The intervals between the reports alone can make a node seem to lag by this many seconds.
_REPORTED_LAG = 2.5 * INTERVAL
# Seconds in which a node that could enter the set has to show that it has everything, and between two requests.
_ANSWER_TIMEOUT = 0.5
_PAUSE = 0.01
# Seconds between two records that differ only in their positions: each one is written to the disks of all nodes.
SETTLE_INTERVAL = 10.0
# Seconds after which LiteFS is asked for its positions in any case.
_MAX_AGE = 10.0
# Seconds without a lease in which a silent LiteFS may still be restarting. It exceeds RESTART_WAIT (candidacy.py).
_MAX_SILENCE = 12.0


class InSyncFile:
    """The record on this node's disk: a restart of all nodes loses the Raft log.

    A missing or damaged file counts as no record: a majority of the nodes has others.
    """

    def __init__(self, directory: Path) -> None:
        self.path = directory / NAME
        self.record = self._read()

    def _read(self) -> InSync:
        try:
            return InSync.read(json.loads(self.path.read_text("utf-8")))
        except FileNotFoundError:
            return NO_RECORD
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            logger.error("Cannot read %s, continuing without it: %s", self.path, error)
            return NO_RECORD

    def write(self, record: InSync) -> None:
        """Return once the record is on the disk. Raise OSError."""
        write_atomically(self.path, json.dumps(asdict(record)))
        self.record = record


class OwnPositions:
    """Caches the result of `ask`: LiteFS's positions, or None. For it, LiteFS also collects Go's memory statistics.

    LiteFS stores a transaction's file before it changes a position, and a snapshot removes all other files (v0.5.14,
    store.go: processLTXStreamFrame). So the files show whether the last answer is still true.
    """

    def __init__(self, data_path: Path, ask: Callable[[], Positions | None]) -> None:
        self._data_path = data_path
        self._ask = ask
        self._positions: Positions | None = None
        self._asked_at = 0.0

    def read(self) -> Positions | None:
        """Return the positions; None if LiteFS does not answer. Blocks."""
        if time.monotonic() > self._asked_at + _MAX_AGE or not self._is_current():
            self._asked_at = time.monotonic()
            self._positions = self._ask()
        return self._positions

    def _is_current(self) -> bool:
        if self._positions is None:
            return False
        try:
            if self._positions.keys() != set(os.listdir(self._data_path / "dbs")):
                return False
            return all(self._is_last(name, position) for name, position in self._positions.items())
        except OSError:
            return False

    def _is_last(self, database: str, position: Position) -> bool:
        following = self._data_path.joinpath("dbs", database, "ltx", file_name(position.txid + 1))
        return not exists(following) and history_contains(self._data_path, database, position)


@dataclass(eq=False)
class InSyncTracker:
    """Reports this node's positions, and stores the record. On the primary, it also measures the lags of the others.

    It adds nodes to the record and removes them, except with SYNCHRONOUS_MODE: then standby/selection.py does.
    """

    member: LocalMember
    nodes: Collection[str]  # with data
    directory: Path  # for the record
    data_path: Path
    read_positions: Callable[[str], Positions | None]  # None if the node does not answer, or cannot become the primary
    is_primary: Callable[[], bool]
    update: Callable[[InSync], Awaitable[bool]]  # proposes a record, and returns True once it is valid
    reserved: Collection[str] = ()  # other files in `directory` that an election writes, also on a full disk
    on_report: Callable[[], None] = lambda: None  # called after lags were measured, or a record was stored

    def __post_init__(self) -> None:
        self._others = set(self.nodes) - {self.member.name}
        self._file = InSyncFile(self.directory)
        self._own_positions = OwnPositions(self.data_path, lambda: self.read_positions(self.member.name))
        self._should_store = asyncio.Event()  # wakes `keep_storing`
        self._watch: FollowerWatch | None = None  # None on a replica, and until the first measurement
        self._updated_at = 0.0  # the `monotonic` time at which this node last changed the record
        self._copies_valid_until = 0.0  # by `monotonic`
        self._problem = ""  # the last logged error of a write
        self.member.reports.stored_record = self._file.record
        with suppress(OSError):  # a witness has no databases, and LiteFS reports those that it cannot read
            self.member.reports.initial_txids = {name: at.txid for name, at in last_positions(self.data_path).items()}

    def on_change(self) -> None:
        """Wake `keep_storing` for a newer record. Call this after each change of the replicated state."""
        if self.member.state.in_sync.version > self._file.record.version:
            self._should_store.set()

    async def keep_storing(self) -> None:
        """Store each new record. This is a task of its own: commits wait for it, and `run` can wait for LiteFS."""
        while True:
            await self._store()
            await self._should_store.wait()
            self._should_store.clear()

    async def run(self) -> None:
        """Report every INTERVAL seconds, until this task is canceled."""
        while True:
            next_report = time.monotonic() + INTERVAL
            await self._report()
            # Retry a write that has failed.
            self._should_store.set()
            await asyncio.sleep(next_report - time.monotonic())

    def _inspect_node(self) -> Positions | None:
        """Check the disk, and return this node's positions. Blocks."""
        self.member.reports.is_disk_full = is_disk_full(self.data_path)
        # The space may be missing, because the disk was full before.
        for name in (NAME, RAFT_FILE, *self.reserved):
            reserve_space(self.directory / name)
        return self._own_positions.read()

    async def _store(self) -> None:
        """Write the record of the replicated state to this node's disk, if it is newer."""
        # Never store one that is only on other nodes' disks: a new disk must not seem to have been there before.
        record = self.member.state.in_sync
        if record.version > self._file.record.version:
            try:
                await asyncio.to_thread(self._file.write, record)
                self._problem = ""
            except OSError as error:
                problem = str(error)
                if self._problem != problem:
                    self._problem = problem
                    logger.error("Cannot write %s: %s", self._file.path, problem)
            self.member.reports.stored_record = self._file.record
            # The primary's commits may be waiting for this.
            self.member.send_hello_soon()
            self.on_report()

    async def _report(self) -> None:
        """Update this node's report. On the primary, also measure the lags and update the record."""
        own = await asyncio.to_thread(self._inspect_node)
        self._report_copies(own)
        if own is None or not self.is_primary():
            # LiteFS may be busy. After a gap in the observations, all nodes would seem to lag.
            self._watch = None
            return
        now = time.monotonic()
        watch = self._watch or FollowerWatch(self.data_path, now)
        reports = {
            name: parse_positions(hello.copies)
            for name, hello in self.member.peers.items()
            if name in self._others and hello.copies is not None
        }
        # Only positions that differ make `observe` read files.
        if all(copies == own for copies in reports.values()):
            watch.observe(own, reports, now)
        else:
            await asyncio.to_thread(watch.observe, own, reports, now)
        self._watch = watch
        self.on_report()
        if waiting := self._lagging_candidates(watch):
            await asyncio.to_thread(self._ask_candidates, watch, waiting)
            self.on_report()
        await self._update_record(watch)

    def _report_copies(self, own: Positions | None) -> None:
        """Report these positions. Withdraw the last ones if LiteFS remains silent while no node holds the lease.

        With a lease they remain: a standby whose LiteFS is busy still confirms writes, and must keep its role.
        """
        now = time.monotonic()
        if own is not None:
            self.member.reports.copies = format_positions(own)
        if own is not None or self.member.state.lease is not None:
            self._copies_valid_until = now + _MAX_SILENCE
        elif now > self._copies_valid_until:
            self.member.reports.copies = None

    def lag(self, name: str) -> float:
        """Return how many seconds a node is behind this primary; 0.0 if that is unknown."""
        return self._watch.lag(name) if self._watch is not None else 0.0

    @property
    def _other_members(self) -> set[str]:
        """The other nodes that could become the primary."""
        return {name for name in self._others if self.member.may_succeed(name)}

    def _lagging_candidates(self, watch: FollowerWatch) -> set[str]:
        """Return the nodes that could enter the set, but have not reported this node's positions."""
        record = self.member.in_sync
        candidates = self._other_members.intersection(self.member.peers).difference(record.nodes)
        if self.member.is_synchronous:
            # Most replicas are never in `nodes`, and their reports show that they follow.
            behind = record.out_of_sync_since
            candidates = {name for name in candidates if name in behind or watch.lag(name) > _REPORTED_LAG}
        return {name for name in candidates if not watch.is_current(name) and watch.lag(name) <= MAX_LAG}

    def _ask_candidates(self, watch: FollowerWatch, waiting: set[str]) -> None:
        """Wait for a moment until these nodes have everything that this node has now."""
        own = self.read_positions(self.member.name)
        if own is None:
            return
        reports = {}
        until = time.monotonic() + _ANSWER_TIMEOUT
        while waiting and time.monotonic() < until:
            time.sleep(_PAUSE)
            for name in list(waiting):
                copies = self.read_positions(name)
                if copies is not None and has_reached(copies, own):
                    waiting.remove(name)
                    reports[name] = copies
        watch.observe(own, reports, time.monotonic())

    async def _update_record(self, watch: FollowerWatch) -> None:
        """Propose a record with the nodes that follow this primary now, if that is due."""
        member = self.member
        old = member.in_sync
        # Other nodes and people read the times in a record, so they are Unix times.
        now = time.time()
        members = self._other_members
        followers = {name for name in members if self._is_in_sync(watch, name, old)}
        connected = members.intersection(member.peers)
        if not old.nodes:
            # Until there is a record, every node may become the primary. The first one waits for the connected nodes.
            awaits_followers = len(followers) < len(connected) and watch.age < MAX_LAG
            if member.is_synchronous or awaits_followers:
                return
        new = old
        if not member.is_synchronous:
            new = replace(old, nodes=tuple(sorted({member.name, *followers})), receivers={}, alone_since=0.0)
        common = watch.common(set(new.nodes) - {member.name}, parse_positions(old.settled))
        new = replace(
            new,
            settled=format_positions(common),
            out_of_sync_since={name: old.out_of_sync_since.get(name, now) for name in members - followers},
            stored_by=member.reports.find_storing(old),
        )
        if not self._is_update_due(old, new):
            return
        if await self.update(replace(new, version=old.version + 1)):
            self._updated_at = time.monotonic()
            for name in sorted(set(old.nodes) ^ set(new.nodes)):
                logger.info("%s is %s", name, "in sync" if name in new.nodes else "no longer in sync", extra=AS_EVENT)

    def _is_update_due(self, old: InSync, new: InSync) -> bool:
        if new.nodes != old.nodes or new.stored_by != old.stored_by:
            return True
        return new != old and time.monotonic() >= self._updated_at + SETTLE_INTERVAL

    def _is_in_sync(self, watch: FollowerWatch, name: str, record: InSync) -> bool:
        """Return True if the node follows closely. To become in sync it needs everything; to remain so, it may lag."""
        was_in_sync = name in record.nodes
        if self.member.is_synchronous and not was_in_sync:
            # Then `nodes` has only the primary and its standbys.
            was_in_sync = name not in record.out_of_sync_since
        if not was_in_sync:
            return watch.is_current(name)
        # A node that is away remains in sync until the first write without it.
        max_lag = MAX_LAG if name in self.member.peers else 0.0
        return watch.lag(name) <= max_lag
