"""Chooses the standbys: the nodes that receive each write before this primary acknowledges it."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Any

from litefs_django._litefs.databases.positions import (
    Position,
    Positions,
    format_positions,
    has_reached,
    parse_positions,
)
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.in_sync import NO_RECORD, InSync, Receipt
from litefs_django._litefs.raft.rules.layout import FAR, Layout, is_clearly_less
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State

logger = logging.getLogger(__name__)

# Seconds between two checks without an event: while time can change the choice, and otherwise.
_INTERVAL = 0.25
_IDLE_INTERVAL = 1.5
# If LiteFS on the standby lags by more seconds, a node that does not lag replaces it. The lag is measured about once a
# second, so a limit of exactly 3 would often be noticed after 4.
_MAX_LAG = 2.8
# Seconds without a message after which a node may count as silent: LiteFS sends something every second.
_MIN_SILENCE = 2.5
# Seconds, besides two round trips, that commits may wait for a node that is about to become a standby.
_ENTRY_TIMEOUT = 0.5
# A node replaces a working standby only after it has been the better choice for this many seconds.
_LASTING = 2.0
# Seconds that a primary with too few standbys waits for reads on other nodes. Long reads are normally canceled by then.
_READERS_TIMEOUT = 15.0


def required_nodes(primary: str, others: Collection[str], records: Iterable[InSync]) -> set[tuple[str, str]]:
    """Return names and `Receipt.id`s of the nodes that must have a write before the primary acknowledges it.

    `others` are the other nodes with data, `records` the valid record and those that may replace it.
    """
    required = set()
    for record in records:
        # Without a record, every node can become the primary.
        names = [name for name in record.nodes if name != primary] if record.nodes else others
        required |= {(name, record.receivers.get(name, "")) for name in names}
    return required


def replace_worse(layout: Layout, primary: str, names: Sequence[str]) -> list[str]:
    """Return these nodes, with each standby among the first swapped for a later node that is clearly better."""
    names = list(names)
    count = layout.standby_count

    def rank(name: str) -> tuple[int, float]:
        return -layout.priority(name), layout.distance(primary, name)

    while len(names) > count:
        worst = max(names[:count], key=rank)
        best = min(names[count:], key=rank)
        if layout.priority(best) < layout.priority(worst):
            break
        is_nearer = is_clearly_less(layout.distance(primary, best), layout.distance(primary, worst))
        if layout.priority(best) == layout.priority(worst) and not is_nearer:
            break
        first = names.index(worst)
        second = names.index(best)
        names[first] = best
        names[second] = worst
    return names


class Standby:
    """Runs on the primary, in the event loop.

    A transaction is acknowledged once all nodes that could be the next primary have received it. These are the nodes in
    the record (`InSync.nodes`): this one and its standbys.

    - `nodes`: the names of the nodes with data
    - `is_strict`: refuse writes while there is no standby
    - `records`: returns the valid record, and those that may still replace it
    - `update`: proposes a record, and returns True once it is valid
    - `read_positions`: returns this node's positions; None if LiteFS does not answer
    - `lag`: returns how many seconds LiteFS on a node is behind
    - `is_stored`: returns True if a power cut cannot bring back a record below this version

    `confirmed` are the positions that all standbys have confirmed in this grant.
    """

    def __init__(
        self,
        member: LocalMember,
        nodes: Collection[str],
        file: ReceivedFileWriter,
        *,
        is_strict: bool,
        records: Callable[[], Sequence[InSync]],
        update: Callable[[InSync], Awaitable[bool]],
        read_positions: Callable[[], Positions | None],
        lag: Callable[[str], float],
        is_stored: Callable[[int], bool],
    ) -> None:
        self.confirmed: dict[str, Position] = {}
        self._member = member
        self._others = set(nodes) - {member.name}
        self._file = file
        self._is_strict = is_strict
        self._records = records
        self._update = update
        self._read_positions = read_positions
        self._lag = lag
        self._is_stored = is_stored
        self._grant = 0
        self._first_record = NO_RECORD  # of this grant, with the present standbys
        self._proposed_version = 0  # of the last change of the standbys
        self._is_record_stored = False
        self._warn_at = math.inf  # if the record is not stored by then
        self._short_since = math.inf  # the time since which there have been too few candidates
        self._slow: set[str] = set()  # the nodes with a slow disk
        self._awaited: tuple[str, ...] = ()
        self._reports: dict[str, Receipt] = {}
        self._heard: dict[str, float] = {}  # the time of each node's last message
        self._better_since = math.inf  # the time since which a node has been better than a standby
        self._entering: Mapping[str, str] = {}  # the `Receipt.id` of each next standby
        self._is_waiting = False  # for them to receive everything
        self._missing_since: float | None = None
        self._is_refusing = False
        self._has_best_standbys = False
        self._silence = max(member.times.ttl, _MIN_SILENCE)
        self._changed = asyncio.Event()

    def begin(self, grant: int) -> None:
        """Call this before LiteFS becomes the primary with this grant, and with 0 once the lease is lost."""
        if grant == self._grant:
            return
        self._grant = grant
        self._reports.clear()
        self.confirmed.clear()
        self._member.tell(unawaited=(), awaited=())
        self._first_record = NO_RECORD
        self._proposed_version = 0
        self._is_record_stored = False
        self._missing_since = None
        self._is_refusing = False
        if grant:
            self._file.begin(grant)
        self.on_change()

    def on_change(self) -> None:
        """Call this after each change of the replicated state, the peers, their lags or the stored record."""
        for name in self._reports.keys() - self._member.peers.keys():
            del self._reports[name]
        if self._grant and not self._is_record_stored:
            self._publish_all()
        if self._grant or self._is_waiting:
            self._changed.set()

    def on_message(self, name: str, message: dict[str, Any]) -> None:
        """Process what a node has received (receipts.py)."""
        if message["grant"] != self._grant or name not in self._member.peers:
            return
        known = self._reports.pop(name, None)
        if message["id"]:
            report = Receipt(message["id"], parse_positions(message["positions"]))
            self._reports[name] = report
            self._heard[name] = monotonic()
            # Format 6 does not send this field.
            if message.get("is_slow"):
                self._slow.add(name)
            else:
                self._slow.discard(name)
            self._publish(report.positions)
        if self._is_waiting or known is None or known.id != message["id"]:
            self._changed.set()

    # Confirmations.

    def _required(self) -> set[tuple[str, str]]:
        return self._entering.items() | required_nodes(self._member.name, self._others, self._records())

    def _needs_others(self) -> bool:
        """Return True unless this node may acknowledge writes alone, apart from "strict"."""
        if self._required():
            return True
        # After an orderly stop, the record names only this node, although the others are about to follow it again.
        return not self._records()[0].alone_since and bool(self._find_able())

    def _is_record_safe(self) -> bool:
        """Return True once a power cut cannot bring back a record with other nodes, which lack the next writes."""
        record = self._records()[0]
        first = self._first_record
        has_other_nodes = (record.nodes, record.receivers) != (first.nodes, first.receivers)
        # A change and its reversal can become valid in one step. Another node may have stored only the change.
        may_hide_change = first.version < min(record.version, self._proposed_version)
        if has_other_nodes or may_hide_change:
            self._first_record = record
            self._is_record_stored = False
            self._warn_at = monotonic() + self._silence
        if not self._is_record_stored:
            self._is_record_stored = self._is_stored(self._first_record.version)
        if not self._is_record_stored:
            self._warn_of_disks()
        return self._is_record_stored

    def _warn_of_disks(self) -> None:
        """Log once that a majority has been connected for a while, and has not stored the record."""
        member = self._member
        if not member.member_list.has_majority({member.name, *member.peers}):
            # The network is the cause, not the disks. The loss of the lease is logged separately.
            self._warn_at = monotonic() + self._silence
        elif monotonic() > self._warn_at:
            self._warn_at = math.inf
            logger.error(
                "Commits wait until a majority of nodes has stored the names of the standbys. Check the disks."
            )

    def _publish(self, databases: Collection[str]) -> None:
        """Publish the last TXID of each of these databases that all required nodes have received."""
        # A step in a thread can make a proposed record valid at any time. So read the nodes before the check.
        required = self._required()
        if not self._is_record_safe():
            return
        reports = []
        for name, id in required:
            report = self._reports.get(name)
            if report is None or report.id != id:
                return
            reports.append(report)
        if not reports:
            return
        for database in databases:
            if all(database in each.positions for each in reports):
                self.confirmed[database] = min(each.positions[database] for each in reports)
                self._file.set_received(database, self.confirmed[database].txid)
            else:
                self._file.set_received(database, 0)

    def _publish_all(self) -> None:
        if not self._needs_others() and not self._is_strict and self._is_record_safe():
            self._file.set_state(State.ALONE)
        elif self._is_refusing:
            self._file.set_state(State.REFUSING)
        else:
            self._file.set_state(State.WAITING)
        self._publish({database for report in self._reports.values() for database in report.positions})

    # The choice.

    async def run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._seconds_until_check()):
                    await self._changed.wait()
            self._changed.clear()
            if self._grant:
                self._publish_all()
                await self._check()
                self._publish_all()
                self._member.tell(unawaited=self._find_unawaited(), awaited=self._awaited if self._grant else ())

    def _find_unawaited(self) -> tuple[str, ...]:
        """Return the replicas that may confirm rarely. Far ones may not: asking them to hurry takes too long."""
        if not self._has_best_standbys:
            return ()
        layout = self._member.layout
        others = self._reports.keys() - {name for name, _ in self._required()}
        return tuple(name for name in sorted(others) if layout.distance(self._member.name, name) < FAR)

    def _seconds_until_check(self) -> float | None:
        """Return None on a replica, which waits for `begin`."""
        if not self._grant:
            return None
        if not self._has_best_standbys or not self._reports:
            return _INTERVAL
        silent_at = min(self._heard[name] for name in self._reports) + self._silence
        return min(max(_INTERVAL, silent_at - monotonic()), _IDLE_INTERVAL)

    async def _check(self) -> None:
        """Change the record if other nodes have to be the standbys, or none can be."""
        record = self._records()[0]
        candidates = self._candidates(record)
        names = list(candidates)
        count = self._member.layout.standby_count
        self._has_best_standbys = False
        self._awaited = ()
        while names:
            if self._awaits_further_standby(names, candidates):
                break
            failed = await self._enter({name: candidates[name] for name in names[:count]})
            if not failed:
                self._missing_since = None
                self._is_refusing = False
                is_first_choice = len(names) == len(candidates) and self._better_since == math.inf
                # A change of the standbys takes time, in which events can get lost.
                self._has_best_standbys = is_first_choice and self._records()[0] is record
                return
            names = [name for name in names if name not in failed]
        await self._handle_missing_standby(candidates, besides=names)

    def _find_able(self) -> list[str]:
        """Return the connected nodes that may soon be standbys."""
        return [name for name in self._find_expected() if self._member.may_get_lease(name)]

    def _find_reading(self, besides: Collection[str]) -> list[str]:
        """Return the other nodes that could be standbys once their running reads have ended."""
        peers = self._member.peers
        return [name for name in self._find_able() if name not in besides and peers[name].waits_for_readers]

    def _awaits_further_standby(self, names: Collection[str], candidates: Mapping[str, str]) -> bool:
        """Return True if these nodes are too few, commits wait anyway, and another node only waits for its readers."""
        do_commits_wait = not self._required() <= candidates.items()
        if len(names) >= self._member.layout.standby_count or not do_commits_wait or not self._find_reading(names):
            self._short_since = math.inf
            return False
        self._short_since = min(self._short_since, monotonic())
        return monotonic() < self._short_since + _READERS_TIMEOUT

    async def _handle_missing_standby(self, candidates: Mapping[str, str], besides: Collection[str]) -> None:
        """Continue alone, or refuse writes. If a node may soon become the standby, first give it LEASE_TTL.

        The time does not count while such a node waits for its readers. They are canceled if they take long.
        """
        now = monotonic()
        records = self._records()
        expected = self._find_expected()
        if self._is_strict or self._needs_others():
            self._awaited = tuple(expected)
        if self._missing_since is None or (self._find_reading(besides) and self._needs_others()):
            self._missing_since = now
        if (candidates or expected) and now < self._missing_since + self._member.times.ttl:
            return
        if self._is_strict:
            if not self._is_refusing:
                logger.warning("No other node receives writes. Until one does, this node refuses them.")
            self._is_refusing = True
        elif any(record.nodes != (self._member.name,) or not record.alone_since for record in records):
            await self._replace({})

    def _find_expected(self) -> list[str]:
        """Return the connected nodes that may soon receive writes."""
        expected = []
        for name, hello in sorted(self._member.peers.items()):
            if name in self._others and hello.priority != 0:
                expected.append(name)
        return expected

    def _candidates(self, record: InSync) -> dict[str, str]:
        """Return the `Receipt.id` of each node that is receiving, the best standby first.

        A long read on a node delays a failover, and LiteFS lets the primary send only 4 MB ahead. A slow disk delays
        each commit. So nodes with neither come first. Of these, the standbys remain until another node has been clearly
        better for a while.
        """
        now = monotonic()
        layout = self._member.layout
        this = self._member.name
        oldest = now - self._silence
        candidates = {name for name, hello in self._member.peers.items() if hello.copies is not None}
        names = [
            name
            for name in self._reports.keys() & self._others & candidates
            if self._heard[name] > oldest and self._member.may_get_lease(name)
        ]

        def rank(name: str) -> tuple[bool, int, float, int, str]:
            report = self._reports[name]
            distance = layout.distance(this, name, FAR)
            is_current = record.receivers.get(name) == report.id
            txids = sum(position.txid for position in report.positions.values())
            # All nearby nodes count as equally near.
            nearness = 0.0 if distance < FAR / 2 else -distance
            return is_current, layout.priority(name), nearness, txids, name

        names.sort(key=rank, reverse=True)
        prompt = [name for name in names if self._lag(name) < _MAX_LAG and name not in self._slow]
        better = replace_worse(layout, this, prompt)
        self._better_since = math.inf if better == prompt else min(self._better_since, now)
        first = better if now >= self._better_since + _LASTING else prompt
        # A name keeps its first place in the dict, so the nodes that lag come last.
        return {name: self._reports[name].id for name in (*first, *names)}

    async def _enter(self, standbys: dict[str, str]) -> Collection[str]:
        """Make these nodes the standbys, once they have everything that may have been acknowledged.

        `standbys` contains the `Receipt.id` of each one. Return the nodes with which that has failed.
        """
        records = self._records()
        nodes = {self._member.name, *standbys}
        if all(set(record.nodes) == nodes and record.receivers == standbys for record in records):
            return ()
        self._member.tell(unawaited=())
        # A standby that is in each record already need not catch up.
        new = {}
        for name, id in standbys.items():
            if any(record.receivers.get(name) != id for record in records):
                new[name] = id
        # Do not delay commits for a node that is far behind, unless they are waiting anyway.
        is_blocked = any(name not in self._reports for name, _ in self._required())
        if not is_blocked:
            _, late = await self._wait_for_everything(new)
            if late:
                return late
        self._entering = standbys
        self._publish_all()
        try:
            # From here on, each commit waits for the nodes. So they only need what there is now.
            own, late = await self._wait_for_everything(new)
            if late:
                return late
            settled = self._common_positions(own, standbys.keys() - new.keys())
            is_valid = await self._replace(standbys, settled=format_positions(settled))
            if is_valid:
                return ()
            # Name at least one node, so that `_check` does not take this for a success.
            return new or standbys
        finally:
            self._entering = {}
            self._publish_all()

    async def _wait_for_everything(self, nodes: Mapping[str, str]) -> tuple[Positions, Collection[str]]:
        """Return this node's current positions, and those of the nodes that have not received them in time."""
        own = await asyncio.to_thread(self._read_positions)
        if own is None:
            return parse_positions(self._records()[0].settled), nodes
        layout = self._member.layout
        distance = max((layout.distance(self._member.name, name, 0.0) for name in nodes), default=0.0)
        until = monotonic() + _ENTRY_TIMEOUT + 2 * distance
        self._is_waiting = True
        try:
            while True:
                reports = {name: report for name, report in self._reports.items() if nodes.get(name) == report.id}
                late = [name for name, report in reports.items() if not has_reached(report.positions, own)]
                gone = nodes.keys() - reports.keys()
                if gone:
                    return own, gone
                if not late or monotonic() > until:
                    return own, late
                self._changed.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(until - monotonic()):
                        await self._changed.wait()
        finally:
            self._is_waiting = False

    def _common_positions(self, own: Positions, names: Collection[str]) -> Positions:
        """Return the part of this node's positions that these nodes have received."""
        if not self._reports.keys() >= set(names):
            return parse_positions(self._records()[0].settled)
        found = [own, *(self._reports[name].positions for name in names)]
        common = {}
        for database in own:
            if all(database in positions for positions in found):
                common[database] = min(positions[database] for positions in found)
        return common

    async def _replace(self, standbys: dict[str, str], **fields: Any) -> bool:
        """Replace the record. Return True once the new one is valid."""
        records = self._records()
        missing = records[0].out_of_sync_since.items()
        alone_since = 0.0
        if not standbys:
            alone_since = records[0].alone_since or time.time()
        new = replace(
            records[0],
            version=max(each.version for each in records) + 1,
            nodes=tuple(sorted([self._member.name, *standbys])),
            receivers=standbys,
            alone_since=alone_since,
            out_of_sync_since={name: since for name, since in missing if name not in standbys},
            stored_by=self._member.reports.find_storing(records[0]),
            **fields,
        )
        self._proposed_version = new.version
        is_valid = await self._update(new)
        if is_valid and self._others:
            for name in standbys:
                logger.info("%s receives each write", name)
            if not standbys:
                logger.warning("No other node receives writes. Until one does, no other node can take over.")
        return is_valid
