"""Saves this node's unreplicated transactions before its LiteFS follows another primary (unreplicated.py).

1. When the node becomes the primary, it stores the positions of its databases: its own start.
2. When another node holds the lease, the relay blocks replication from it until everything after the last shared TXID
   is saved. If any of that may be an acknowledged write that the cluster lacks, the database is copied, too.
3. Once the databases are copies of the new primary's, the transactions that the cluster has after all are deleted, and
   the own start with them. Those that were never acknowledged are set aside, and the others are reported.

The node also stores which grant it followed last. After a restart under the same grant there is nothing to save.

A new node creates the file `incomplete`, and deletes it once its databases are copies of the primary's.
"""

import asyncio
import json
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from litefs_django.cluster.peers.peers import Peers
from litefs_django.cluster.raft.raft_file import INCOMPLETE
from litefs_django.cluster.raft.rules.state import HeldLease, StartPositions, State
from litefs_django.cluster.replication import unreplicated
from litefs_django.litefs.positions import Position, Positions, format_positions, parse_positions
from litefs_django.litefs.transaction_files import all_ltx_files, history_contains
from litefs_django.system.atomic_file import write_atomically
from litefs_django.system.errors import LiteFSApiError
from litefs_django.system.event_loop import BackgroundTasks
from litefs_django.system.paths import exists

logger = logging.getLogger(__name__)


OWN_START = "own_start.json"
FOLLOWED = "followed.json"
VERSION = 1
# Seconds between two attempts, at first and at most.
_RETRY = 0.1
_MAX_RETRY = 1.0
_ANSWER_TIMEOUT = 1.0


class _OwnStart(NamedTuple):
    positions: Positions
    grants: int  # State.grants


class UnreplicatedSaver:
    """Takes these steps for each grant. Used in the event loop, except for the methods that block.

    `directory` is for the three files, `nodes` reaches the LiteFS of each node. `publish_history` is called with the
    number of each grant once this node's databases have no transaction that its holder does not have.
    """

    def __init__(
        self, name: str, data_path: Path, directory: Path, nodes: Peers, publish_history: Callable[[int], None]
    ) -> None:
        self._name = name
        self._data_path = data_path
        self._own_start = directory / OWN_START
        self._followed = directory / FOLLOWED
        self._incomplete = directory / INCOMPLETE
        self._nodes = nodes
        self._publish_history = publish_history
        self._last_grant = 0  # the one whose steps were begun last; the disk's thread reads it
        self._allowed_grant = 0  # the last one for which the saving is done
        self._is_litefs_waiting = asyncio.Event()  # set once LiteFS has tried to replicate in the last grant
        self._tasks = BackgroundTasks()
        self._logged: list[unreplicated.UnreplicatedTransactions] = []  # so that each is logged once
        # One thread: files saved for an earlier grant, whose task was canceled, are complete before they are compared.
        self._disk = ThreadPoolExecutor(1, "litefs-unreplicated")

    def try_to_follow(self, grant: int) -> bool:
        """Return True if this node may replicate from the holder of this grant. If not, let the saving begin.

        Call this each time LiteFS tries to replicate. At that time LiteFS is a replica, has written all data into the
        database files, and does not change them until it replicates (LiteFS v0.5.14, store.go, monitorLease; db.go,
        Open and Recover).
        """
        if grant == self._last_grant:
            self._is_litefs_waiting.set()
        return self._allowed_grant == grant

    def is_incomplete(self) -> bool:
        """Return True until the node has all databases of the first primary that it followed."""
        return exists(self._incomplete)

    def last_followed(self) -> str:
        """Return a name for the last grant that this node has followed; "" if it may have more. Blocks."""
        may_have_more = exists(self._own_start) or unreplicated.saved_databases(self._data_path)
        return "" if may_have_more else self.followed_grant()

    def followed_grant(self) -> str:
        """Return a name for the last grant that LiteFS may have replicated from; "" if that is unknown. Blocks."""
        followed = self._read_followed()
        return f"{followed.get('session')}/{followed.get('grant')}" if followed else ""

    def store_own_start(self, grants: int, positions: Positions) -> None:
        """Store the positions at which this node becomes the primary, and State.grants. Blocks. Raise OSError.

        The start of an earlier grant is kept if its transactions have not been compared with the cluster's yet.
        """
        self._incomplete.unlink(missing_ok=True)
        if not exists(self._own_start):
            texts = format_positions(positions)
            write_atomically(self._own_start, json.dumps({"version": VERSION, "grants": grants, "positions": texts}))

    def on_change(self, state: State) -> None:
        """Begin the steps for a new grant. Call this after each change of the lease."""
        lease = state.lease
        if lease is None or lease.grant == self._last_grant:
            return
        self._last_grant = lease.grant
        self._is_litefs_waiting.clear()
        for task in self._tasks:
            task.cancel()
        if lease.node == self._name:
            self._allowed_grant = lease.grant
            self._publish_history(lease.grant)
            return
        self._tasks.start(self._follow(lease, state.starts))

    async def _follow(self, lease: HeldLease, starts: tuple[StartPositions, ...]) -> None:
        """Save what may be unreplicated, allow replication, and compare afterwards."""
        # Until LiteFS waits, it may still apply transactions of the last primary.
        await self._is_litefs_waiting.wait()
        saved = await self._save_until_done(lease, starts)
        if doubtful := [last for last in saved if not unreplicated.is_unacknowledged(last)]:
            await self._on_disk(self._copy_databases, doubtful, lease.grant)
        needs_comparison = await self._on_disk(self._finish, lease)
        # This also finds what was saved before a restart: LiteFS may not have replaced those databases yet.
        saved_databases = await self._on_disk(unreplicated.saved_databases, self._data_path)
        if not saved and not saved_databases:
            # The holder has all that this node has. Otherwise, that is true only after the comparison.
            self._publish_history(lease.grant)
        self._allowed_grant = lease.grant
        if needs_comparison:
            await self._compare(lease.node)
        self._publish_history(lease.grant)

    async def _save_until_done(self, lease: HeldLease, starts: tuple[StartPositions, ...]) -> list[Path]:
        """Repeat `_save` until it succeeds: replication would delete the transactions."""
        pause = _RETRY
        logged = ""
        while True:
            try:
                return await self._on_disk(self._save, lease, starts)
            except (OSError, ValueError, LookupError, TypeError) as error:
                if str(error) != logged:
                    logged = str(error)
                    logger.error(
                        "Replication from %s is blocked: cannot save unreplicated transactions: %s", lease.node, error
                    )
                await asyncio.sleep(pause)
                pause = min(2 * pause, _MAX_RETRY)

    def _on_disk[T](self, work: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._disk, work, *args)

    def _save(self, lease: HeldLease, starts: tuple[StartPositions, ...]) -> list[Path]:
        """Save what may be unreplicated. Return the last saved transaction of each database that has any."""
        files = all_ltx_files(self._data_path)
        if not any(ltx.last for ltx in files.values()):
            # This node has no data. It must not become the primary with only a part of the databases.
            write_atomically(self._incomplete, "")
        own = self._read_own_start()
        followed = self._read_followed()
        if own is not None:
            later = self._starts_since_own(own, lease, starts)
        elif followed == _as_followed(lease):
            # This process has restarted, and all transactions are from the same holder.
            return []
        else:
            # A replica can be ahead of any primary after the one that it followed.
            last = followed.get("grant", lease.grant)
            later = [start for start in starts if start.grant == lease.grant or last < start.grant < lease.grant]
        later_starts = [parse_positions(start.positions) for start in later]
        shared = unreplicated.last_shared_txids(files, own.positions if own else None, later_starts)
        source = self._find_source(starts, followed, was_primary=own is not None)
        since_source = [start for start in starts if source is not None and start.grant >= source.grant]
        are_unacknowledged = unreplicated.has_kept_acknowledged(since_source)
        return unreplicated.save(self._data_path, files, shared, are_unacknowledged=are_unacknowledged)

    def _find_source(
        self, starts: tuple[StartPositions, ...], followed: dict[str, Any], *, was_primary: bool
    ) -> StartPositions | None:
        """Return the start of the grant that this node's last transactions are from; None if the state lacks it."""
        if was_primary:
            found = [start for start in starts if start.node == self._name]
        else:
            found = [start for start in starts if _as_followed(start) == followed]
        return found[-1] if found else None

    def _starts_since_own(
        self, own: _OwnStart, lease: HeldLease, starts: tuple[StartPositions, ...]
    ) -> list[StartPositions]:
        """Return the starts of the other nodes that have been the primary since this one."""
        others = [start for start in starts if start.node != self._name]
        if lease.grant <= own.grants:
            # All nodes have restarted, and count the grants from 0 again. So each start is a later one.
            return others
        return [start for start in others if start.grant > own.grants]

    def _copy_databases(self, saved: list[Path], grant: int) -> None:
        """Copy each database into the directory of its saved transactions. Stop if another grant begins."""
        for last in saved:
            database = last.parent.name
            try:
                size = (self._data_path / "dbs" / database / "database").stat().st_size
                logger.warning(
                    "Copying %s (%.1f MB) before replication overwrites it: it may have unreplicated transactions",
                    database,
                    size / 1e6,
                )
                unreplicated.copy_database(self._data_path, last, lambda: self._last_grant != grant)
            except OSError as error:
                logger.error("Cannot copy %s, which may have unreplicated transactions: %s", database, error.strerror)

    def _finish(self, lease: HeldLease) -> bool:
        """Store which grant this node follows. Return True if there are files to compare with the cluster's."""
        if self._read_followed() != _as_followed(lease):
            # If this fails, the next start only compares more files.
            with suppress(OSError):
                write_atomically(self._followed, json.dumps(_as_followed(lease)))
        return exists(self._own_start) or self.is_incomplete() or bool(unreplicated.saved_databases(self._data_path))

    def _read_own_start(self) -> _OwnStart | None:
        """Return what `store_own_start` has stored, if anything. Raise OSError or ValueError."""
        try:
            content = json.loads(self._own_start.read_text("utf-8"))
        except FileNotFoundError:
            return None
        if content["version"] != VERSION:
            raise ValueError(
                f"{self._own_start} has version {content['version']!r}, litefs_django supports version {VERSION}"
            )
        return _OwnStart(parse_positions(content["positions"]), content["grants"])

    def _read_followed(self) -> dict[str, Any]:
        """Return the grant that this node followed last; {} if unknown."""
        try:
            content = json.loads(self._followed.read_text("utf-8"))
            return dict(content) if content["version"] == VERSION else {}
        except OSError, ValueError, LookupError, TypeError:
            return {}

    async def _compare(self, holder: str) -> None:
        """Delete the saved transactions that the cluster has, once that can be decided, and log the others."""
        # Each call of `_find_copies` continues with what the last one has put into these two.
        targets: dict[str, Position] = {}
        copies: set[str] = set()
        pause = _RETRY
        while not await asyncio.to_thread(self._find_copies, holder, targets, copies):
            await asyncio.sleep(pause)
            pause = min(1.1 * pause, _MAX_RETRY)
        try:
            await self._on_disk(unreplicated.delete_replicated, self._data_path, copies)
            for harmless in await self._on_disk(unreplicated.set_aside, self._data_path, copies):
                logger.info("Never acknowledged, and not in the cluster: %s", harmless)
            # These two calls stay in the event loop, although they use the disk. A new grant cancels this task, but
            # not a thread, which could then delete a file that the new grant needs.
            self._own_start.unlink(missing_ok=True)
            self._incomplete.unlink(missing_ok=True)
        except OSError as error:
            logger.error("Cannot compare the saved transactions with the cluster's: %s", error)
        logged = self._logged
        self._logged = await self._on_disk(unreplicated.find, self._data_path)
        for found in self._logged:
            if found not in logged:
                logger.error("Unreplicated: %s. Run manage.py litefs_status on this node.", found)

    def _find_copies(self, holder: str, targets: dict[str, Position], copies: set[str]) -> bool:
        """Add the databases that have become copies of the holder's to `copies`. Return True once all are.

        `targets` are positions of the holder that were not behind this node's at the same time. Once this node's own
        history contains its target, everything up to there is the same as on the holder.
        """
        own = self._nodes.client(self._name, _ANSWER_TIMEOUT)
        theirs = self._nodes.client(holder, _ANSWER_TIMEOUT)
        try:
            if own.info().primary != holder:
                return False
            here = own.positions()
            there = theirs.positions()
            for name in there.keys() - copies:
                txid = here[name].txid if name in here else 0
                target = targets.get(name)
                if target is not None and target.txid > txid:
                    # LiteFS has not reached the target yet.
                    continue
                if target is not None and history_contains(self._data_path, name, target):
                    copies.add(name)
                elif there[name].txid >= txid:
                    # This is the first target, or no file has shown the last one: a snapshot may have skipped it.
                    targets[name] = there[name]
        except LiteFSApiError, OSError:
            return False
        return copies >= there.keys()


def _as_followed(held: HeldLease | StartPositions) -> dict[str, Any]:
    return {"version": VERSION, "session": held.session, "grant": held.grant}
