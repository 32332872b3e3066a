"""Every order of events in a small cluster with SYNCHRONOUS_MODE. Run `python -m tests.unit.cluster.standby.model`.

No primary may lack an acknowledged transaction. The model writes, sends, spools, applies and acknowledges transactions,
changes the standbys, stores the record on each disk, ends processes and machines, cuts the power of all, restores an
old image of a disk, and cuts the primary off. It lets each node win the lease that InSync.allows, also with
transactions that it fetches from another one. And at any moment, each majority must be able to continue after a power
cut, unless the last primary has lacked standbys. Option --mistake breaks one rule, which the search must notice.

With --outcomes, former primaries also decide the fate of their last commits. A saved one then counts as acknowledged,
and no primary may have a lost one. With --no-alone, a primary never drops its last standby.

After a change of the rules, search with higher limits than the tests use. This can take hours. With --walks, the model
tries random orders instead of all:

    --transactions 1 --failures 1 --changes 1
    --nodes 5 --grants 4 --changes 6 --images 1 --walks 100000
    --outcomes --no-alone --grants 4 --changes 6 --walks 100000
"""

import argparse
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, lru_cache, partial
from itertools import combinations
from typing import NamedTuple

from litefs_django.cluster.raft.rules.in_sync import InSync, Receipt
from litefs_django.cluster.raft.rules.layout import Layout
from litefs_django.cluster.raft.rules.state import StartPositions
from litefs_django.cluster.standby.confirmations import required_nodes
from litefs_django.cluster.standby.outcomes import GrantOutcome
from litefs_django.litefs.positions import has_reached
from tests.unit.cluster.raft.in_sync_model import DATABASE, History, explore, history_of, parsed, positions

NAMES = "abcde"
MISTAKES = (
    "anybody wins",
    "confirms another history",
    "confirms from memory",
    "counts versions across terms",
    "enters early",
    "forgets proposals",
    "ignores the settled positions",
    "ignores what was received",
    "no replay",
    "no wait for the last record",
    "no wait for the record",
    "no wait while a node enters",
    "stops without its standbys",
)
MISTAKES_OF_FIVE = ("insists on a replaced history", "one standby", "the first confirmation counts")
MISTAKES_OF_OUTCOMES = ("any start decides", "compares after following", "fetches from any node")

_MAX_STEPS = 150
_CACHED = 100_000  # results of a function whose arguments recur in many states


class Limits(NamedTuple):
    """How much can happen."""

    transactions: int = 2
    grants: int = 2
    failures: int = 2  # processes and machines that end, and power cuts
    changes: int = 2  # of the record, by a primary
    images: int = 0  # 1 lets a node start from an old image of its disk
    is_new: bool = False  # True begins without a primary, and False with one that has its standbys
    nodes: int = 3
    witnesses: int = 0
    outcomes: bool = False  # True lets the commits of a former primary wait for their outcome
    alone: bool = True  # False keeps a primary from continuing alone

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(NAMES[: self.nodes])

    @property
    def data_nodes(self) -> tuple[str, ...]:
        return self.names[: self.nodes - self.witnesses]


@cache
def _standby_count(limits: Limits, mistake: str) -> int:
    return 1 if mistake == "one standby" else Layout(members=limits.names).standby_count


class Record(NamedTuple):
    """InSync, but hashable. `final` is where the last primary stopped.

    `is_full` is only in the model: True if the last primary that has changed the nodes had all its standbys.
    """

    version: int = 0
    nodes: tuple[str, ...] = ()
    receivers: tuple[tuple[str, int], ...] = ()
    settled: History = ()
    final: History | None = None
    is_full: bool = False

    def in_sync(self) -> InSync:
        return _in_sync(self)

    def changed_to(self, new: InSync) -> Record:
        return self._replace(
            version=new.version,
            nodes=new.nodes,
            receivers=tuple((name, int(id)) for name, id in new.receivers.items()),
            settled=history_of(new.settled),
            final=None if new.final is None else history_of(new.final),
        )


@cache
def _in_sync(record: Record) -> InSync:
    return InSync(
        version=record.version,
        nodes=record.nodes,
        settled=positions(record.settled),
        final=None if record.final is None else positions(record.final),
        receivers={name: str(id) for name, id in record.receivers},
    )


def _newest(records: Iterable[Record]) -> Record:
    return max(records, key=lambda record: record.version)


class Node(NamedTuple):
    """One node. It restarts at once: a node that stays down only takes no steps, and is in no majority.

    Its disk has `applied` (LiteFS's files), `received` (with the spool) and `stored` (the record). `arrived` is on the
    way to LiteFS, and will reach it if `has_data`. `follows` is the grant whose primary the node reads from, 0 without
    one. It confirms nothing until LiteFS has applied what it lacked when it connected (`lacked`, then None).

    The spool has only what follows the first `spool_start` transactions. It `is_outdated` from a new connection until
    the next confirmation. `shares` is the last grant whose primary has all that the node has; 0 without outcomes.
    """

    applied: History = ()
    arrived: History = ()
    received: History = ()
    stored: Record = Record()
    lacked: History | None = ()
    has_data: bool = True
    id: int = 0
    follows: int = 0
    spool_start: int = 0
    is_outdated: bool = False
    shares: int = 0

    def restarted(self) -> Node:
        return self._replace(follows=0, arrived=self.applied, lacked=(), has_data=True)

    def replayed(self) -> History:
        is_continued = is_prefix(self.applied, self.received) and len(self.applied) >= self.spool_start
        return self.received if is_continued else self.applied

    def spooled(self, received: History) -> Node:
        """Return the node with these transactions in its spool. They replace those that LiteFS has applied."""
        start = len(self.received) if is_prefix(self.received, self.applied) else self.spool_start
        return self._replace(received=received, spool_start=start)


class Primary(NamedTuple):
    """The primary as it sees itself, also after others have replaced it.

    `reports` are the last messages of the other nodes: id and transactions. `entering` are the next standbys with their
    ids, and `target` is what the new ones must have first. `since` is the first version with the valid record's nodes.
    `stopped` is the record of a release that is on its way.
    """

    name: str
    grant: int
    records: tuple[Record, ...]  # the valid one, and a proposed one
    reports: tuple[tuple[str, int, History], ...] = ()
    entering: tuple[tuple[str, int], ...] = ()
    target: History = ()
    since: int = 0
    stopped: Record | None = None


class Start(NamedTuple):
    """StartPositions, but hashable."""

    grant: int
    history: History
    is_confirmed: bool = False


class Waiting(NamedTuple):
    """The commits of one grant on a node whose processes live, each with its TXID, and their outcome so far."""

    name: str
    grant: int
    compared: int
    commits: tuple[tuple[int, int], ...] = ()
    kept: int | None = None


class Cluster(NamedTuple):
    """One state. `primary` holds the lease, `old` has lost it and does not know that.

    `record` is the one in Raft's state, which a power cut empties. `image` is a copy of a node's disk, with its name.
    """

    nodes: tuple[Node, ...] = ()
    record: Record = Record()
    primary: Primary | None = None
    old: Primary | None = None
    acknowledged: frozenset[int] = frozenset()
    transactions: int = 0
    grants: int = 0
    failures: int = 0
    changes: int = 0
    term: int = 0
    image: tuple[str, Node] | None = None
    is_restored: bool = False
    starts: tuple[Start, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    lost: frozenset[int] = frozenset()  # their commits have raised "Nothing was written"

    def node(self, name: str) -> Node:
        return self.nodes[NAMES.index(name)]

    def changed(self, name: str, **fields: object) -> Cluster:
        return self.with_node(name, self.node(name)._replace(**fields))

    def with_node(self, name: str, node: Node) -> Cluster:
        index = NAMES.index(name)
        nodes = (*self.nodes[:index], node, *self.nodes[index + 1 :])
        return self._make((nodes, *self[1:]))  # much quicker than _replace


type Goal = Callable[[Cluster], bool]


def is_prefix(one: History, other: History) -> bool:
    return other[: len(one)] == one


def following_states(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    if cluster.old is not None:
        yield from _work(cluster, "old", cluster.old, limits, mistake)
    for name in limits.data_nodes:
        yield from _apply(cluster, name)
        if (decided := _decide(cluster, name, mistake)) != cluster:
            yield decided
    if cluster.grants == limits.grants:
        # No election follows, so only a former primary can still break a promise.
        return
    if cluster.primary is not None:
        yield from _work(cluster, "primary", cluster.primary, limits, mistake)
    yield from _store_record(cluster, limits)
    if limits.images and not cluster.is_restored:
        yield from _use_image(cluster, limits)
    if cluster.primary is not None:
        yield from _follow(cluster, cluster.primary, limits, mistake)
        yield from _change_standby(cluster, cluster.primary, limits, mistake)
        yield from _lose_lease(cluster, cluster.primary, mistake)
    else:
        for majority in combinations(limits.names, limits.nodes // 2 + 1):
            yield from _elect(cluster, majority, limits, mistake)
    yield from _fail(cluster, limits, mistake)


def _work(cluster: Cluster, role: str, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    """Write, send and acknowledge."""
    own = cluster.node(primary.name).applied
    if cluster.transactions < limits.transactions and primary.stopped is None:
        new = (*own, cluster.transactions)
        after = cluster.changed(primary.name, applied=new, arrived=new)
        commit = cluster.transactions, len(new)
        waiting = [
            it._replace(commits=(*it.commits, commit)) if it.grant == primary.grant else it for it in after.waiting
        ]
        yield after._replace(transactions=cluster.transactions + 1, waiting=tuple(waiting))
    for name in limits.data_nodes:
        node = cluster.node(name)
        if node.follows == primary.grant and node.arrived != own:
            new = own[: len(node.arrived) + 1] if is_prefix(node.arrived, own) else own
            after = cluster.changed(name, arrived=new)
            is_early = mistake == "confirms from memory" and node.lacked is None
            yield _report(after, role, name, new) if is_early else after
        if node.follows == primary.grant and node.lacked is None and node.received != node.arrived:
            yield _report(cluster.with_node(name, node.spooled(node.arrived)), role, name, node.arrived)
        if node.follows == primary.grant and node.lacked is not None and _has_applied(node, node.lacked, mistake):
            emptied = node._replace(received=node.applied, spool_start=len(node.applied), is_outdated=False)
            yield _report(cluster.with_node(name, emptied._replace(lacked=None)), role, name, node.applied)
    yield from _acknowledge(cluster, primary, limits, mistake)


def _acknowledge(cluster: Cluster, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    own = cluster.node(primary.name).applied
    storing = sum(node.stored.version >= primary.since for node in cluster.nodes)
    if 2 * storing < limits.nodes and mistake != "no wait for the record":
        return
    records = primary.records[:1] if mistake == "forgets proposals" else primary.records
    if primary.stopped is not None and mistake != "no wait for the last record":
        records = (*records, primary.stopped)
    required = required_nodes(primary.name, set(limits.data_nodes) - {primary.name}, map(_in_sync, records))
    if mistake != "no wait while a node enters":
        required |= {(name, str(id)) for name, id in primary.entering}
    reports_by_id = {(name, str(id)): received for name, id, received in primary.reports}
    if required <= reports_by_id.keys():
        choose = max if mistake == "the first confirmation counts" and len(primary.records) == 1 else min
        common = choose((reports_by_id[each] for each in required), key=len, default=own)
        if new_acknowledged := set(own[: len(common)]) - cluster.acknowledged:
            yield cluster._replace(acknowledged=cluster.acknowledged | new_acknowledged)
        for index, start in enumerate(cluster.starts):
            if start.grant == primary.grant and not start.is_confirmed and len(common) >= len(start.history):
                starts = (*cluster.starts[:index], start._replace(is_confirmed=True), *cluster.starts[index + 1 :])
                yield cluster._replace(starts=starts)


def _decide(cluster: Cluster, name: str, mistake: str) -> Cluster:
    """Let a node compare the starts with its files, and end the commits whose outcome is settled."""
    if all(each.name != name for each in cluster.waiting):
        return cluster
    own = cluster.node(name).applied
    waiting = [each for each in cluster.waiting if each.name != name]
    for each in (each for each in cluster.waiting if each.name == name):
        after = _outcome(each, cluster.starts, own, mistake)
        if after.is_settled:
            verdicts = {number: after.is_saved(DATABASE, txid) for number, txid in each.commits}
            cluster = cluster._replace(
                acknowledged=cluster.acknowledged | {number for number, it in verdicts.items() if it},
                lost=cluster.lost | {number for number, it in verdicts.items() if it is False},
            )
        else:
            kept = None if after.kept is None else after.kept.get(DATABASE, 0)
            waiting.append(each._replace(compared=after.compared, kept=kept))
    return cluster._replace(waiting=tuple(sorted(waiting, key=lambda each: each.grant)))


@cache
def _outcome(waiting: Waiting, starts: tuple[Start, ...], own: History, mistake: str) -> GrantOutcome:
    known = [
        StartPositions(
            grant=it.grant,
            node="",
            positions=positions(it.history) or {DATABASE: f"{0:016x}/{0:016x}"},
            is_confirmed=it.is_confirmed or mistake == "any start decides",
        )
        for it in starts
    ]
    before = GrantOutcome(compared=waiting.compared, kept=None if waiting.kept is None else {DATABASE: waiting.kept})
    return before.after(known, lambda _, at: not at.txid or parsed(own[: at.txid]).get(DATABASE) == at)


def _has_applied(node: Node, lacked: History, mistake: str) -> bool:
    if mistake == "confirms another history":
        return has_reached(parsed(node.applied), parsed(lacked))
    # LiteFS is at a position that this connection has delivered.
    return is_prefix(lacked, node.applied) and is_prefix(node.applied, node.arrived)


def _report(cluster: Cluster, role: str, name: str, received: History) -> Cluster:
    """Tell the primary what this node has received."""
    primary, node = getattr(cluster, role), cluster.node(name)
    others = [each for each in primary.reports if each[0] != name]
    reports = tuple(sorted([*others, (name, node.id, received)]))
    return cluster._replace(**{role: primary._replace(reports=reports)})


def _apply(cluster: Cluster, name: str) -> Iterator[Cluster]:
    """LiteFS reads what has arrived."""
    node = cluster.node(name)
    if node.has_data and node.applied != node.arrived and not _leads(cluster, name):
        yield cluster.changed(name, applied=node.arrived, shares=node.follows or node.shares if node.shares else 0)


def _store_record(cluster: Cluster, limits: Limits) -> Iterator[Cluster]:
    for name in limits.names:
        node = cluster.node(name)
        if cluster.record.version > node.stored.version:
            yield cluster.changed(name, stored=cluster.record)


def _use_image(cluster: Cluster, limits: Limits) -> Iterator[Cluster]:
    """Copy a disk, or restore the copy. It is old: each node has stored settled positions that the copy lacks.

    The disk may have had the only other copy of later transactions, so only those settled ones must survive.
    """
    if cluster.image is None:
        for name in limits.data_nodes:
            yield cluster._replace(image=(name, cluster.node(name).restarted()))
        return
    name, image = cluster.image
    settled = min((node.stored.settled for node in cluster.nodes), key=len)
    if not _leads(cluster, name) and len(image.replayed()) < len(settled):
        restored = cluster.with_node(name, image)
        restored = restored._replace(primary=_disconnected(cluster.primary, name), old=_disconnected(cluster.old, name))
        yield restored._replace(is_restored=True, acknowledged=cluster.acknowledged & set(settled))


def _disconnected(primary: Primary | None, name: str) -> Primary | None:
    """Return the primary without the report of this node."""
    if primary is None:
        return None
    return primary._replace(reports=tuple(each for each in primary.reports if each[0] != name))


def _leads(cluster: Cluster, name: str) -> bool:
    return any(primary is not None and primary.name == name for primary in (cluster.primary, cluster.old))


def _follow(cluster: Cluster, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    """LiteFS connects to the primary, after it has read everything from the last connection that can still arrive."""
    own = cluster.node(primary.name).applied
    for name in limits.data_nodes:
        node = cluster.node(name)
        if node.follows == primary.grant or name == primary.name:
            continue
        if node.has_data and node.applied != node.arrived:
            continue
        # A node with another history gets a snapshot.
        arrived = node.applied if is_prefix(node.applied, own) else own
        shares = primary.grant if limits.outcomes and arrived == node.applied else node.shares
        follower = cluster if mistake == "compares after following" else _decide(cluster, name, mistake)
        follower = follower.changed(
            name, follows=primary.grant, arrived=arrived, has_data=True, lacked=own, is_outdated=True, shares=shares
        )
        old = cluster.old
        yield follower._replace(old=None if old is not None and old.name == name else old)


def _change_standby(cluster: Cluster, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    own = cluster.node(primary.name).applied
    valid = primary.records[0]
    may_change = cluster.changes < limits.changes and len(primary.records) == 1 and primary.stopped is None
    changing = cluster._replace(changes=cluster.changes + 1)
    following = valid._replace(version=valid.version + 1)
    if may_change and not primary.entering:
        able = [(name, id) for name, id, received in primary.reports if is_prefix(received, own)]
        target = () if mistake == "enters early" else own
        for count in range(_standby_count(limits, mistake)):
            for standbys in combinations(able, count + 1):
                yield cluster._replace(primary=primary._replace(entering=standbys, target=target))
        if limits.alone and valid.nodes != (primary.name,):
            new = following._replace(nodes=(primary.name,), receivers=(), is_full=False)
            yield changing._replace(primary=primary._replace(records=(valid, new)))
        is_everywhere = all(cluster.node(name).applied == own for name in valid.nodes)
        if limits.images and valid.nodes and valid.settled != own and is_everywhere:
            yield changing._replace(primary=primary._replace(records=(valid, following._replace(settled=own))))
    elif may_change:
        ready = {(name, id) for name, id, received in primary.reports if is_prefix(primary.target, received)}
        if set(primary.entering) <= {*ready, *valid.receivers}:
            new = following._replace(nodes=(primary.name, *dict(primary.entering)), receivers=primary.entering)
            new = new._replace(is_full=len(new.receivers) == _standby_count(limits, mistake))
            yield changing._replace(primary=primary._replace(records=(valid, new), entering=(), target=()))
    for record in primary.records[1:]:
        # Others apply it before the primary learns that.
        if record != cluster.record:
            yield cluster._replace(record=record)
        else:
            is_same = (record.nodes, record.receivers) == (valid.nodes, valid.receivers)
            since = primary.since if is_same else record.version
            yield cluster._replace(primary=primary._replace(records=(record,), since=since))


def _lose_lease(cluster: Cluster, primary: Primary, mistake: str) -> Iterator[Cluster]:
    """The primary is cut off, or stops in an orderly way."""
    if cluster.old is None:
        yield cluster._replace(primary=None, old=primary)
    stopped = primary.stopped or _stopped_record(primary, cluster.node(primary.name).applied, mistake)
    yield cluster._replace(primary=None, record=stopped)
    if primary.stopped is None and len(primary.records) > 1:
        # The proposed record may become valid before the release.
        yield cluster._replace(primary=primary._replace(stopped=stopped))


@lru_cache(_CACHED)
def _stopped_record(primary: Primary, own: History, mistake: str) -> Record:
    valid, *proposed = primary.records
    reports = {name: received for name, _, received in primary.reports}
    common = min((reports.get(name, ()) for name in valid.nodes if name != primary.name), key=len, default=())
    confirmed = None if mistake == "stops without its standbys" else parsed(common)
    base = valid.in_sync().after_proposals([each.in_sync() for each in proposed])
    return valid.changed_to(base.stopped(primary.name, positions(own), confirmed))


def _elect(cluster: Cluster, majority: Sequence[str], limits: Limits, mistake: str) -> Iterator[Cluster]:
    up = [cluster.node(name) for name in majority]
    valid = _newest([cluster.record, *(node.stored for node in up)])
    # After a power cut, a node trusts the newest record only if a majority has one (DataReports.missing_members).
    has_records = 2 * sum(node.stored.version > 0 for node in up) > limits.nodes
    if valid.version and not cluster.record.version and not has_records:
        return
    term = 0 if mistake == "counts versions across terms" else cluster.term
    for name in limits.data_nodes if cluster.grants else NAMES[:1]:
        node = cluster.node(name)
        # LiteFS asks for the lease once its connection has ended and it has read everything that can still arrive.
        if name not in majority or (node.has_data and node.applied != node.arrived and not _leads(cluster, name)):
            continue
        own = _before_election(node, mistake)
        if mistake == "anybody wins" or _allows(valid, name, node, mistake):
            grant = cluster.grants + 1
            copies = tuple((other, cluster.node(other).applied) for other in majority if other in limits.data_nodes)
            record = _granted_record(valid, name, copies, term, mistake)
            primary = Primary(name=name, grant=grant, records=(record,), since=record.version)
            old = cluster.old if cluster.old is not None and cluster.old.name != name else None
            sources = [
                it for it in up if it.shares in (cluster.grants, node.shares) or mistake == "fetches from any node"
            ]
            ahead = {own, *(it.applied for it in sources if is_prefix(own, it.applied))}
            for history in sorted(ahead):
                winner = cluster.changed(name, follows=0, applied=history, arrived=history, has_data=True)
                winner = winner._replace(primary=primary, record=record, old=old, grants=grant)
                yield _begin_grant(winner, name) if limits.outcomes else winner


@lru_cache(_CACHED)
def _granted_record(valid: Record, name: str, copies: Iterable[tuple[str, History]], term: int, mistake: str) -> Record:
    proposed = valid.in_sync()
    if mistake != "stops without its standbys":
        proposed = proposed.with_complete({other: parsed(history) for other, history in copies})
    return valid.changed_to(proposed.in_term(term).granted(name))


def _begin_grant(cluster: Cluster, name: str) -> Cluster:
    grant = cluster.grants
    return cluster.changed(name, shares=grant)._replace(
        starts=(*cluster.starts, Start(grant, cluster.node(name).applied)),
        waiting=(*cluster.waiting, Waiting(name, grant, compared=grant)),
    )


def _before_election(node: Node, mistake: str) -> History:
    return node.applied if mistake in ("no replay", "ignores what was received") else node.replayed()


@lru_cache(_CACHED)
def _allows(record: Record, name: str, node: Node, mistake: str) -> bool:
    own = _before_election(node, mistake)
    received = own if mistake == "ignores what was received" else node.received
    if mistake == "ignores the settled positions":
        record = record._replace(settled=())
    receipt = Receipt(str(node.id), parsed(received))
    if node.is_outdated and mistake not in ("insists on a replaced history", "no replay"):
        # The empty history stands for the data at the start. It has no position, so nothing remains of the receipt.
        receipt = receipt.superseded(parsed(own)) if own else Receipt(receipt.id, {})
    return record.in_sync().allows(name, parsed(own), receipt)


def _fail(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    if cluster.failures == limits.failures:
        return
    failed = cluster._replace(failures=cluster.failures + 1)
    # All machines lose power.
    stopped = tuple(node.restarted() for node in cluster.nodes)
    yield failed._replace(
        nodes=stopped, record=Record(), primary=None, old=None, term=cluster.term + 1, starts=(), waiting=()
    )
    for name in limits.data_nodes:
        node = cluster.node(name)
        # One machine, or all its processes.
        yield failed.with_node(name, node.restarted())._replace(
            primary=None if cluster.primary is not None and cluster.primary.name == name else cluster.primary,
            old=None if cluster.old is not None and cluster.old.name == name else cluster.old,
            waiting=tuple(each for each in cluster.waiting if each.name != name),
        )
        if node.arrived != node.applied and not _leads(cluster, name):
            # Only LiteFS.
            yield failed.changed(name, has_data=False, follows=0)


def first_state(limits: Limits, mistake: str) -> Cluster:
    if limits.is_new:
        return Cluster(nodes=(Node(shares=-limits.outcomes),) * limits.nodes)
    name, *standbys = list(NAMES[: 1 + _standby_count(limits, mistake)])
    record = Record(version=1, nodes=(name, *standbys), receivers=tuple((each, 0) for each in standbys))
    record = record._replace(is_full=True)
    primary = Primary(name=name, grant=1, records=(record,), since=1, reports=tuple((each, 0, ()) for each in standbys))
    cluster = Cluster(
        nodes=(Node(stored=record, shares=int(limits.outcomes)),) * limits.nodes,
        record=record,
        primary=primary,
        grants=1,
    )
    for each in standbys:
        cluster = cluster.changed(each, follows=1, lacked=None)
    return _begin_grant(cluster, name) if limits.outcomes else cluster


def search(limits: Limits, mistake: str = "", via: Iterable[Goal] = ()) -> tuple[int, list[Cluster]]:
    """Return the number of states, and the way to the first one that breaks a promise.

    With `via`, first take the shortest way to each of these goals, and search only from the last one.
    """
    following = partial(following_states, limits=limits, mistake=mistake)
    first = first_state(limits, mistake)
    for number, goal in enumerate(via, 1):
        _, way = explore(first, following, goal)
        assert way, f"No way leads to goal {number}."
        first = way[-1]
    return explore(first, following, lambda it: _contradicts_a_commit(it) or has_no_successor(it, limits, mistake))


def walk(limits: Limits, mistake: str, walks: int, seed: int) -> tuple[int, list[Cluster]]:
    """Do the same for random orders of events, which can be longer."""
    chance, states = random.Random(seed), 0
    for _ in range(walks):
        way = [first_state(limits, mistake)]
        while len(way) < _MAX_STEPS and (following := list(following_states(way[-1], limits, mistake))):
            # With equal chances, nodes would fail before anything has happened.
            weights = [_chance(way[-1], each) for each in following]
            way += chance.choices(following, weights)
            if _contradicts_a_commit(way[-1]) or has_no_successor(way[-1], limits, mistake):
                return states + len(way), way
        states += len(way)
    return states, []


def _chance(before: Cluster, after: Cluster) -> float:
    is_failure = after.failures > before.failures or (before.primary is not None and after.primary is None)
    has_answered = after.acknowledged > before.acknowledged or after.lost > before.lost
    return 0.05 if is_failure else 10.0 if has_answered else 1.0


def _contradicts_a_commit(cluster: Cluster) -> bool:
    """Return True if the primary lacks an acknowledged transaction, or has a lost one."""
    if cluster.primary is None:
        return False
    own = set(cluster.node(cluster.primary.name).applied)
    return not cluster.acknowledged <= own or not cluster.lost.isdisjoint(own)


def has_no_successor(cluster: Cluster, limits: Limits, mistake: str) -> bool:
    """Return True if a majority could not continue after a power cut, although there were enough standbys."""
    return not cluster.is_restored and _has_stuck_majority(cluster.nodes, limits, mistake)


@lru_cache(_CACHED)
def _has_stuck_majority(nodes: tuple[Node, ...], limits: Limits, mistake: str) -> bool:
    for majority in combinations(zip(limits.names, nodes, strict=True), limits.nodes // 2 + 1):
        record = _newest(node.stored for _, node in majority)
        if record.is_full and not any(_allows(record, name, node, mistake) for name, node in majority):
            return True
    return False


def _main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=2)
    parser.add_argument("--grants", type=int, default=2)
    parser.add_argument("--failures", type=int, default=2)
    parser.add_argument("--changes", type=int, default=2, help="of the record")
    parser.add_argument("--images", type=int, choices=(0, 1), default=0, help="1 restores an old image of a disk")
    parser.add_argument("--new", dest="is_new", action="store_true", help="begin before the first primary")
    parser.add_argument("--nodes", type=int, choices=range(3, len(NAMES) + 1), default=3)
    parser.add_argument("--witnesses", type=int, default=0, help="so many of the nodes have no data")
    parser.add_argument("--outcomes", action="store_true", help="let former primaries decide their last commits")
    parser.add_argument("--alone", action=argparse.BooleanOptionalAction, default=True, help="let a primary save alone")
    parser.add_argument("--mistake", choices=MISTAKES + MISTAKES_OF_FIVE + MISTAKES_OF_OUTCOMES, default="")
    parser.add_argument("--walks", type=int, default=0, help="so many random orders of events, in place of all")
    parser.add_argument("--seed", type=int, default=0)
    options = vars(parser.parse_args())
    mistake, walks, seed = (options.pop(name) for name in ("mistake", "walks", "seed"))
    limits = Limits(**options)
    count, way = walk(limits, mistake, walks, seed) if walks else search(limits, mistake)
    result = "the last one breaks a promise" if way else "no acknowledged transaction is lost"
    sys.stdout.write("".join(f"{cluster}\n" for cluster in way) + f"{count:,} states; {result}\n")
    return 1 if way else 0


if __name__ == "__main__":
    sys.exit(_main())
