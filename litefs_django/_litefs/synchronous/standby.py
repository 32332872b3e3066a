"""Chooses the standby: the node that receives each write before this primary acknowledges it."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Any

from litefs_django._litefs.databases.positions import Positions, format_positions, has_reached, parse_positions
from litefs_django._litefs.raft.local_member import LocalMember
from litefs_django._litefs.raft.rules.in_sync import InSync, Receipt
from litefs_django._litefs.synchronous.received_file import ReceivedFileWriter, State

logger = logging.getLogger(__name__)

# Seconds between two checks without an event.
_INTERVAL = 0.25
# If LiteFS on the standby lags by more seconds, a node that does not lag replaces it.
_MAX_LAG = 3.0
# Seconds without a message after which a node may count as silent: LiteFS sends something every second.
_MIN_SILENCE = 2.5
# Seconds that commits may wait for a node that is about to become the standby.
_ENTRY_TIMEOUT = 0.5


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


class Standby:
    """Runs on the primary, in the event loop.

    A transaction is acknowledged once all nodes that could be the next primary have received it. These are the nodes in
    the record (`InSync.nodes`): this one and its standby.

    - `nodes`: the names of the nodes with data
    - `is_strict`: refuse writes while there is no standby
    - `records`: returns the valid record, and those that may still replace it
    - `update`: proposes a record, and returns True once it is valid
    - `read_positions`: returns this node's positions; None if LiteFS does not answer
    - `lag`: returns how many seconds LiteFS on a node is behind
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
    ) -> None:
        self._member = member
        self._others = set(nodes) - {member.name}
        self._file = file
        self._is_strict = is_strict
        self._records = records
        self._update = update
        self._read_positions = read_positions
        self._lag = lag
        self._grant = 0
        self._reports: dict[str, Receipt] = {}
        self._heard: dict[str, float] = {}  # the time of each node's last message
        self._entering: tuple[str, str] | None = None  # name and Receipt.id of the next standby
        self._is_waiting = False  # for it to receive everything
        self._missing_since: float | None = None
        self._is_refusing = False
        self._changed = asyncio.Event()

    def begin(self, grant: int) -> None:
        """Call this before LiteFS becomes the primary with this grant, and with 0 once the lease is lost."""
        if grant == self._grant:
            return
        self._grant = grant
        self._reports.clear()
        self._missing_since, self._is_refusing = None, False
        if grant:
            self._file.begin(grant)
        self.on_change()

    def on_change(self) -> None:
        """Call this after each change of the replicated state or the peers."""
        for name in self._reports.keys() - self._member.peers.keys():
            del self._reports[name]
        self._changed.set()

    def on_message(self, name: str, message: dict[str, Any]) -> None:
        """Process what a node has received (receipts.py)."""
        if message["grant"] != self._grant or name not in self._member.peers:
            return
        known = self._reports.pop(name, None)
        if message["id"]:
            self._reports[name] = report = Receipt(message["id"], parse_positions(message["positions"]))
            self._heard[name] = monotonic()
            self._publish(report.positions)
        if self._is_waiting or known is None or known.id != message["id"]:
            self._changed.set()

    # Confirmations.

    def _required(self) -> set[tuple[str, str]]:
        entering = set() if self._entering is None else {self._entering}
        return entering | required_nodes(self._member.name, self._others, self._records())

    def _publish(self, databases: Collection[str]) -> None:
        """Publish the last TXID of each of these databases that all required nodes have received."""
        reports = []
        for name, id in self._required():
            report = self._reports.get(name)
            if report is None or report.id != id:
                return
            reports.append(report)
        for database in databases if reports else ():
            txid = min(each.positions[database].txid if database in each.positions else 0 for each in reports)
            self._file.set_received(database, txid)

    def _publish_all(self) -> None:
        is_alone = not self._required() and not self._is_strict
        state = State.REFUSING if self._is_refusing else State.WAITING
        self._file.set_state(State.ALONE if is_alone else state)
        self._publish({database for report in self._reports.values() for database in report.positions})

    # The choice.

    async def run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_INTERVAL):
                    await self._changed.wait()
            self._changed.clear()
            if self._grant:
                self._publish_all()
                await self._check()
                self._publish_all()

    async def _check(self) -> None:
        """Change the record if another node has to be the standby, or none can be."""
        candidates = self._candidates(self._records()[0])
        for name, id in candidates:
            if await self._enter(name, id):
                self._missing_since, self._is_refusing = None, False
                return
        now, records = monotonic(), self._records()
        self._missing_since = self._missing_since or now
        if (candidates or self._is_expected()) and now < self._missing_since + self._member.times.ttl:
            return
        if self._is_strict:
            if not self._is_refusing:
                logger.warning("No other node receives writes. Until one does, this node refuses them.")
            self._is_refusing = True
        elif any(record.nodes != (self._member.name,) or not record.alone_since for record in records):
            await self._replace({})

    def _is_expected(self) -> bool:
        """Return True if a node is connected that may soon receive writes. Earlier releases do not confirm them."""
        waiting = self._others - self._reports.keys()
        return any(name in waiting and hello.in_sync is not None for name, hello in self._member.peers.items())

    def _candidates(self, record: InSync) -> list[tuple[str, str]]:
        """Return names and `Receipt.id`s of the nodes that are receiving, the best standby first.

        The best is the current one, then the most advanced one. But a long read there delays a failover, and LiteFS
        lets the primary send only 4 MB ahead. So a node without one is better.
        """
        oldest = monotonic() - max(self._member.times.ttl, _MIN_SILENCE)
        candidates = {name for name, hello in self._member.peers.items() if hello.copies is not None}
        names = [
            name
            for name in self._reports.keys() & self._others & candidates
            if self._heard[name] > oldest and self._member.may_get_lease(name)
        ]

        def rank(name: str) -> tuple[bool, bool, int, str]:
            report = self._reports[name]
            is_current = record.receivers.get(name) == report.id
            return self._lag(name) < _MAX_LAG, is_current, sum(it.txid for it in report.positions.values()), name

        return [(name, self._reports[name].id) for name in sorted(names, key=rank, reverse=True)]

    async def _enter(self, name: str, id: str) -> bool:
        """Make a node the standby, once it has everything that may have been acknowledged. Return True if it is."""
        if all(len(record.nodes) == 2 and record.receivers == {name: id} for record in self._records()):
            return True
        if await self._has_everything(name, id) is None:
            return False
        self._entering = name, id
        self._publish_all()
        try:
            # From here on, each commit waits for the node. So it only needs what there is now.
            own = await self._has_everything(name, id)
            return own is not None and await self._replace({name: id}, settled=format_positions(own))
        finally:
            self._entering = None
            self._publish_all()

    async def _has_everything(self, name: str, id: str) -> Positions | None:
        """Return this node's current positions once the other has received them; None after a timeout."""
        own = await asyncio.to_thread(self._read_positions)
        until = monotonic() + _ENTRY_TIMEOUT
        self._is_waiting = True
        try:
            while own is not None and (left := until - monotonic()) > 0:
                report = self._reports.get(name)
                if report is None or report.id != id:
                    return None
                if has_reached(report.positions, own):
                    return own
                self._changed.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(left):
                        await self._changed.wait()
            return None
        finally:
            self._is_waiting = False

    async def _replace(self, standby: dict[str, str], **fields: Any) -> bool:
        """Replace the record. Return True once the new one is valid.

        `standby` contains the standby's name and `Receipt.id`, if there is one.
        """
        records = self._records()
        missing = records[0].out_of_sync_since.items()
        new = replace(
            records[0],
            version=max(each.version for each in records) + 1,
            nodes=tuple(sorted([self._member.name, *standby])),
            receivers=standby,
            alone_since=0.0 if standby else records[0].alone_since or time.time(),
            out_of_sync_since={name: since for name, since in missing if name not in standby},
            stored_by=self._member.find_storing(records[0]),
            **fields,
        )
        is_valid = await self._update(new)
        if is_valid and self._others:
            if standby:
                logger.info("%s receives each write", *standby)
            else:
                logger.warning("No other node receives writes. Until one does, no other node can take over.")
        return is_valid
