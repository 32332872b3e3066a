"""Chooses the standbys: the nodes that receive each write before this primary acknowledges it.

The *record* (`InSync`) names the nodes that may become the next primary: this one and its standbys. This module changes
the record, and confirmations.py makes commits wait for the nodes in it. DESIGN.md has the rules that the comments name.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from time import monotonic

from litefs_django.cluster.raft.links.connections import Message
from litefs_django.cluster.raft.local_member import LocalMember
from litefs_django.cluster.raft.rules.in_sync import InSync
from litefs_django.cluster.raft.rules.layout import FAR, Layout, is_clearly_less
from litefs_django.cluster.raft.rules.state import StartPositions
from litefs_django.cluster.standby.confirmations import Confirmations, Report
from litefs_django.litefs.positions import Positions, format_positions, has_reached, parse_positions
from litefs_django.system.event_loop import BackgroundTasks, wait_for_event

logger = logging.getLogger(__name__)

# Seconds between two checks without an event: while time can change the choice, and otherwise.
_INTERVAL = 0.25
_IDLE_INTERVAL = 1.5
# If LiteFS on the standby lags by more seconds, a node that does not lag replaces it. The lag is measured about once a
# second, so a limit of exactly 3 would often be noticed after 4.
_MAX_LAG = 2.8
# Seconds, besides two round trips, that commits may wait for a node that is about to become a standby.
_ENTRY_TIMEOUT = 0.5
# A node replaces a working standby only after it has been the better choice for this many seconds.
_LASTING = 2.0
# Seconds that a primary with too few standbys waits for reads on other nodes. Long reads are normally canceled by then.
_READERS_TIMEOUT = 15.0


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


class _EntryFailed(Exception):
    """These `nodes` cannot become standbys now."""

    def __init__(self, nodes: Collection[str]) -> None:
        self.nodes = nodes


class _Stopwatch:
    """Measures for how long a condition has been true."""

    def __init__(self) -> None:
        self._since: float | None = None

    @property
    def is_running(self) -> bool:
        return self._since is not None

    def start(self) -> None:
        """Start, unless it is running."""
        if self._since is None:
            self._since = monotonic()

    def reset(self) -> None:
        self._since = None

    def has_run_for(self, seconds: float) -> bool:
        return self._since is not None and monotonic() >= self._since + seconds


@dataclass(eq=False)
class Standby:
    """Keeps the best replicas in the record while this node is the primary. Used in the event loop."""

    member: LocalMember
    confirmations: Confirmations
    update: Callable[[InSync], Awaitable[bool]]  # proposes a record, and returns True once it is valid
    confirm_start: Callable[[StartPositions], Coroutine[None, None, None]]  # proposes ConfirmStart
    read_positions: Callable[[], Positions | None]  # of this node; None if LiteFS does not answer
    lag: Callable[[str], float]  # returns how many seconds LiteFS on a node is behind

    def __post_init__(self) -> None:
        self._changed = asyncio.Event()  # wakes the task of `run`, also in `_wait_for_everything`
        self._is_waiting = False  # True in `_wait_for_everything`, which needs each report
        # The results of the last `_choose`.
        self._has_best_standbys = False  # True if the first choice is in the record, so that checks can be rare
        self._awaited: tuple[str, ...] = ()  # for Hello.awaited
        self._better_node = _Stopwatch()  # a node is better than a standby
        self._reading_node = _Stopwatch()  # a further standby is needed, and only waits for its readers
        self._no_standby = _Stopwatch()
        self._confirming = BackgroundTasks()  # the running call of `confirm_start`

    def begin(self, grant: int) -> None:
        """Begin a grant. Call this before LiteFS becomes the primary, and with 0 once the lease is lost."""
        if grant == self.confirmations.grant:
            return
        self.member.tell(unawaited=(), awaited=())
        self._no_standby.reset()
        self.confirmations.begin(grant)
        self.on_change()

    def on_change(self) -> None:
        """Wake `run`. Call this after each change of the replicated state, the peers, their lags or stored records."""
        confirmations = self.confirmations
        for name in confirmations.reports.keys() - self.member.peers.keys():
            del confirmations.reports[name]
        if confirmations.grant and not confirmations.is_record_stored:
            confirmations.publish_all()
        if confirmations.grant or self._is_waiting:
            self._changed.set()

    def on_message(self, name: str, message: Message) -> None:
        """Process what a node has received (receipts.py). With an empty id, the node has stopped confirming."""
        confirmations = self.confirmations
        if message["grant"] != confirmations.grant or name not in self.member.peers:
            return
        known = confirmations.reports.pop(name, None)
        if message["id"]:
            positions = parse_positions(message["positions"])
            confirmations.reports[name] = Report(message["id"], positions, monotonic(), message["is_slow"])
            confirmations.publish(positions)
            self._confirm_start_if_due()
        if self._is_waiting or known is None or known.id != message["id"]:
            self._changed.set()

    async def run(self) -> None:
        """Check the choice after each event, until this task is canceled."""
        confirmations = self.confirmations
        while True:
            await wait_for_event(self._changed, self._seconds_until_check())
            self._changed.clear()
            if confirmations.grant:
                # Publish before and after the choice, which can take a while and change the record.
                confirmations.publish_all()
                await self._choose()
                confirmations.publish_all()
                self.member.tell(unawaited=self._find_unawaited(), awaited=self._awaited if confirmations.grant else ())
                self._confirm_start_if_due()

    def _confirm_start_if_due(self) -> None:
        """Report once that the standbys have what this node had at the start of its grant (rule 9)."""
        starts = self.member.state.starts
        if not starts or starts[-1].is_confirmed or starts[-1].grant != self.confirmations.grant or self._confirming:
            return
        if self.confirmations.has_confirmed(parse_positions(starts[-1].positions)):
            self._confirming.start(self.confirm_start(starts[-1]))

    def _find_unawaited(self) -> tuple[str, ...]:
        """Return the replicas that may confirm rarely. Far ones may not: asking them to hurry takes too long."""
        if not self._has_best_standbys:
            return ()
        layout = self.member.layout
        others = self.confirmations.reports.keys() - {name for name, _ in self.confirmations.required()}
        return tuple(name for name in sorted(others) if layout.distance(self.member.name, name) < FAR)

    def _seconds_until_check(self) -> float | None:
        """Return how long `run` waits for an event; None on a replica, which waits for `begin`."""
        reports = self.confirmations.reports
        if not self.confirmations.grant:
            return None
        if not self._has_best_standbys or not reports:
            return _INTERVAL
        silent_at = min(report.heard_at for report in reports.values()) + self.confirmations.silence
        return min(max(_INTERVAL, silent_at - monotonic()), _IDLE_INTERVAL)

    async def _choose(self) -> None:
        """Change the record if other nodes have to be the standbys, or none can be."""
        record = self.confirmations.valid_record()
        candidates = self._update_ranking(record)
        self._has_best_standbys = False
        self._awaited = ()
        # Try the best nodes. Each failure removes at least one of them.
        names = list(candidates)
        count = self.member.layout.standby_count
        while names:
            is_worth_waiting = self._update_wait_for_readers(names, candidates)
            if is_worth_waiting:
                break
            try:
                await self._enter({name: candidates[name] for name in names[:count]})
            except _EntryFailed as failure:
                names = [name for name in names if name not in failure.nodes]
                continue
            self._no_standby.reset()
            self.confirmations.is_refusing = False
            is_first_choice = len(names) == len(candidates) and not self._better_node.is_running
            # After a change, check again soon: `_wait_for_everything` may have used up an event.
            self._has_best_standbys = is_first_choice and self.confirmations.valid_record() is record
            return
        await self._handle_missing_standby(candidates, besides=names)

    def _update_wait_for_readers(self, names: Collection[str], candidates: Mapping[str, str]) -> bool:
        """Return True while it is better to wait for a node's readers than to continue with too few standbys."""
        if not self._lacks_reading_node(names, candidates):
            self._reading_node.reset()
            return False
        self._reading_node.start()
        return not self._reading_node.has_run_for(_READERS_TIMEOUT)

    def _is_any_reading(self, besides: Collection[str]) -> bool:
        """Return True if another node could be a standby once its running reads have ended."""
        peers = self.member.peers
        others = [name for name in self.confirmations.possible_standbys() if name not in besides]
        return any(peers[name].waits_for_readers for name in others)

    def _lacks_reading_node(self, names: Collection[str], candidates: Mapping[str, str]) -> bool:
        """Return True if these nodes are too few, commits wait anyway, and another node only waits for its readers."""
        # Commits wait if a required node is not among those that are receiving.
        do_commits_wait = not self.confirmations.required().issubset(candidates.items())
        return len(names) < self.member.layout.standby_count and do_commits_wait and self._is_any_reading(names)

    async def _handle_missing_standby(self, candidates: Mapping[str, str], besides: Collection[str]) -> None:
        """Continue alone, or hold new writes back. If a node may soon become the standby, first give it LEASE_TTL.

        The time does not count while such a node waits for its readers. They are canceled if they take long.
        """
        confirmations = self.confirmations
        records = confirmations.records()
        expected = confirmations.expected_nodes()
        insists = confirmations.insists_on_standby()
        if insists or confirmations.needs_others():
            self._awaited = tuple(expected)
        if self._is_any_reading(besides) and confirmations.needs_others():
            self._no_standby.reset()
        self._no_standby.start()
        if (candidates or expected) and not self._no_standby.has_run_for(self.member.times.ttl):
            return
        if insists and not confirmations.is_refusing:
            logger.warning("No other node receives writes. Until one does, this node saves none.")
        confirmations.is_refusing = insists
        if not insists and any(record.nodes != (self.member.name,) or not record.alone_since for record in records):
            await self._replace_record({})

    def _update_ranking(self, record: InSync) -> dict[str, str]:
        """Return the spool's id of each node that is receiving, the best standby first. Update `_better_node`.

        A long read on a node delays a failover, and LiteFS lets the primary send only 4 MB ahead. A slow disk delays
        each commit. So nodes with neither come first. Of these, the standbys remain until another node has been clearly
        better for a while.
        """
        reports = self.confirmations.reports
        names = self._sort_receiving_nodes(record)
        prompt = [name for name in names if self.lag(name) < _MAX_LAG and not reports[name].has_slow_disk]
        better = replace_worse(self.member.layout, self.member.name, prompt)
        if better == prompt:
            self._better_node.reset()
        else:
            self._better_node.start()
        first = better if self._better_node.has_run_for(_LASTING) else prompt
        slow = [name for name in names if name not in prompt]
        return {name: reports[name].id for name in (*first, *slow)}

    def _sort_receiving_nodes(self, record: InSync) -> list[str]:
        """Return the nodes that could be standbys now: the present ones first, then by priority and distance."""
        now = monotonic()
        member = self.member
        layout = member.layout
        reports = self.confirmations.reports
        # A node declines the role by sending no `copies`.
        willing = {name for name, hello in member.peers.items() if hello.copies is not None}
        names = [
            name
            for name in reports.keys() & self.confirmations.others & willing
            if reports[name].heard_at > now - self.confirmations.silence and member.may_succeed(name)
        ]

        def rank(name: str) -> tuple[bool, int, float, int, str]:
            distance = layout.distance(member.name, name, FAR)
            is_standby = record.receivers.get(name) == reports[name].id
            txids = sum(position.txid for position in reports[name].positions.values())
            # All nearby nodes count as equally near.
            nearness = 0.0 if distance < FAR / 2 else -distance
            return is_standby, layout.priority(name), nearness, txids, name

        return sorted(names, key=rank, reverse=True)

    async def _enter(self, standbys: dict[str, str]) -> None:
        """Make these nodes the standbys. The values are their spools' ids. Raise _EntryFailed.

        Invariant: a node enters the record only with every write that has been acknowledged (rule 2).

        So commits begin to wait for a node before the primary reads the positions that the node must reach. In the
        other order:

        1. The primary reads its position, TXID 10, and web3 confirms that.
        2. The primary commits TXID 11, and acknowledges it, because web2, the old standby, has it.
        3. A record becomes valid in which web3 is the standby instead of web2.
        4. The primary dies, and web3 takes over without TXID 11.
        """
        confirmations = self.confirmations
        records = confirmations.records()
        nodes = {self.member.name, *standbys}
        if all(set(record.nodes) == nodes and record.receivers == standbys for record in records):
            return
        self.member.tell(unawaited=())
        # A standby that is in each record already need not catch up.
        new = {}
        for name, spool_id in standbys.items():
            if any(record.receivers.get(name) != spool_id for record in records):
                new[name] = spool_id
        # Do not delay commits for a node that is far behind, unless they are waiting anyway.
        if all(name in confirmations.reports for name, _ in confirmations.required()):
            await self._wait_for_everything(new)
        confirmations.entering = standbys
        confirmations.publish_all()
        try:
            # From here on, each commit waits for the nodes. So they only need what there is now.
            own = await self._wait_for_everything(new)
            settled = self._common_positions(own, standbys.keys() - new.keys())
            if not await self._replace_record(standbys, settled):
                # Name at least one node, or `_choose` would try the same ones for ever.
                raise _EntryFailed(new or standbys)
        finally:
            confirmations.entering = {}
            confirmations.publish_all()

    async def _wait_for_everything(self, nodes: Mapping[str, str]) -> Positions:
        """Return this node's current positions, once these nodes have received them. Raise _EntryFailed."""
        own = await asyncio.to_thread(self.read_positions)
        if own is None:
            # LiteFS does not answer. Only standbys that need not catch up can continue, with the old positions.
            if nodes:
                raise _EntryFailed(nodes)
            return parse_positions(self.confirmations.valid_record().settled)
        layout = self.member.layout
        distance = max((layout.distance(self.member.name, name, 0.0) for name in nodes), default=0.0)
        until = monotonic() + _ENTRY_TIMEOUT + 2 * distance
        self._is_waiting = True
        try:
            while True:
                reports = self.confirmations.reports
                gone = [name for name in nodes if name not in reports or reports[name].id != nodes[name]]
                if gone:
                    raise _EntryFailed(gone)
                late = [name for name in nodes if not has_reached(reports[name].positions, own)]
                if not late:
                    return own
                if monotonic() > until:
                    raise _EntryFailed(late)
                self._changed.clear()
                await wait_for_event(self._changed, until - monotonic())
        finally:
            self._is_waiting = False

    def _common_positions(self, own: Positions, names: Collection[str]) -> Positions:
        """Return the part of this node's positions that these nodes have received."""
        reports = self.confirmations.reports
        if any(name not in reports for name in names):
            return parse_positions(self.confirmations.valid_record().settled)
        found = [own, *(reports[name].positions for name in names)]
        common = {}
        for database in own:
            if all(database in positions for positions in found):
                common[database] = min(positions[database] for positions in found)
        return common

    async def _replace_record(self, standbys: dict[str, str], settled: Positions | None = None) -> bool:
        """Propose a record with these standbys, and with new `settled` positions if any. Return True if it is valid."""
        records = self.confirmations.records()
        old = records[0]
        alone_since = 0.0
        if not standbys:
            alone_since = old.alone_since or time.time()
        new = replace(
            old,
            version=max(record.version for record in records) + 1,
            nodes=tuple(sorted([self.member.name, *standbys])),
            settled=old.settled if settled is None else format_positions(settled),
            receivers=standbys,
            alone_since=alone_since,
            out_of_sync_since={name: since for name, since in old.out_of_sync_since.items() if name not in standbys},
            stored_by=self.member.reports.find_storing(old),
        )
        self.confirmations.proposed_version = new.version
        is_valid = await self.update(new)
        if is_valid and self.confirmations.others:
            for name in standbys:
                logger.info("%s receives each write", name)
            if not standbys:
                logger.warning("No other node receives writes. Until one does, no other node can take over.")
        return is_valid
