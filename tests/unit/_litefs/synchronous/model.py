"""Every order of events in a small cluster with SYNCHRONOUS_MODE. Run `python -m tests.unit._litefs.synchronous.model`.

No primary may lack an acknowledged transaction. The model writes, sends, applies and acknowledges transactions, changes
the standbys, ends processes and machines, cuts the primary off, and lets each node win the lease that InSync.allows,
also with transactions that it fetches from another one. And once a primary has all its standbys, any minority may fail.
Option --mistake breaks one rule, which the search must notice.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Iterator
from functools import cache
from itertools import combinations
from typing import NamedTuple

from litefs_django._litefs.databases.positions import has_reached
from litefs_django._litefs.raft.rules.in_sync import InSync, Receipt
from litefs_django._litefs.raft.rules.layout import Layout
from litefs_django._litefs.synchronous.standby import required_nodes
from tests.unit._litefs.raft.in_sync_model import History, explore, parsed, positions

NAMES = "abcde"
MISTAKES = (
    "anybody wins",
    "confirms another history",
    "enters early",
    "forgets proposals",
    "ignores what was received",
    "keeps the id after a restart",
    "no wait while a node enters",
)
MISTAKES_OF_FIVE = ("one standby", "the first confirmation counts")

_MAX_STEPS = 80


class Limits(NamedTuple):
    """How much can happen."""

    transactions: int = 2
    grants: int = 2
    failures: int = 2  # processes and machines that end
    nodes: int = 3
    witnesses: int = 0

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
    """InSync without its version, and hashable. `final` is where the last primary stopped."""

    nodes: tuple[str, ...] = ()
    receivers: tuple[tuple[str, int], ...] = ()
    final: History | None = None

    def in_sync(self) -> InSync:
        return _in_sync(self)

    def granted(self, name: str) -> Record:
        new = self.in_sync().granted(name)
        return self._replace(
            nodes=new.nodes, receivers=tuple((name, int(id)) for name, id in new.receivers.items()), final=None
        )


@cache
def _in_sync(record: Record) -> InSync:
    final = None if record.final is None else positions(record.final)
    receivers = {name: str(id) for name, id in record.receivers}
    return InSync(nodes=record.nodes, settled=final or {}, final=final, receivers=receivers)


class Node(NamedTuple):
    """One node.

    `applied` is on LiteFS's disk. `arrived` is on the way there, and will reach it if `has_data`. `received` is what
    the node has confirmed, or would. `follows` is the grant whose primary it reads from, 0 without one. It confirms
    nothing until LiteFS has applied what it lacked when it connected (`lacked`, then None).
    """

    applied: History = ()
    arrived: History = ()
    received: History = ()
    lacked: History | None = ()
    has_data: bool = True
    id: int = 0
    follows: int = 0
    is_up: bool = True


class Primary(NamedTuple):
    """The primary as it sees itself, also after others have replaced it.

    `reports` are the last messages of the other nodes: id and transactions. `entering` are the next standbys with their
    ids, and `target` is what the new ones must have first.
    """

    name: str
    grant: int
    records: tuple[Record, ...]  # the valid one, and a proposed one
    reports: tuple[tuple[str, int, History], ...] = ()
    entering: tuple[tuple[str, int], ...] = ()
    target: History = ()


class Cluster(NamedTuple):
    """One state. `record` is the valid one, `primary` holds the lease, `old` has lost it and does not know that."""

    nodes: tuple[Node, ...] = ()
    record: Record = Record()
    primary: Primary | None = None
    old: Primary | None = None
    acknowledged: frozenset[int] = frozenset()
    transactions: int = 0
    grants: int = 0
    failures: int = 0

    def node(self, name: str) -> Node:
        return self.nodes[NAMES.index(name)]

    def changed(self, name: str, **fields: object) -> Cluster:
        index = NAMES.index(name)
        node = self.nodes[index]._replace(**fields)  # type: ignore[arg-type]
        return self._replace(nodes=(*self.nodes[:index], node, *self.nodes[index + 1 :]))


def is_prefix(one: History, other: History) -> bool:
    return other[: len(one)] == one


def following_states(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    for role in ("primary", "old"):
        primary: Primary | None = getattr(cluster, role)
        if primary is not None:
            yield from _work(cluster, role, primary, limits, mistake)
    for name in limits.data_nodes:
        yield from _apply(cluster, name)
    if cluster.primary is not None:
        yield from _follow(cluster, cluster.primary, limits)
        yield from _change_standby(cluster, cluster.primary, limits, mistake)
        yield from _lose_lease(cluster, cluster.primary)
    else:
        yield from _elect(cluster, limits, mistake)
    yield from _fail(cluster, limits, mistake)


def _work(cluster: Cluster, role: str, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    """Write, send and acknowledge."""
    own = cluster.node(primary.name).applied
    if cluster.transactions < limits.transactions:
        new = (*own, cluster.transactions)
        after = cluster.changed(primary.name, applied=new, arrived=new)
        yield after._replace(transactions=cluster.transactions + 1)
    for name in limits.data_nodes:
        node = cluster.node(name)
        if node.follows == primary.grant and node.arrived != own:
            new = own[: len(node.arrived) + 1] if is_prefix(node.arrived, own) else own
            after = cluster.changed(name, arrived=new)
            yield after if node.lacked is not None else _report(after.changed(name, received=new), role, name)
        if node.follows == primary.grant and node.lacked is not None and _has_applied(node, node.lacked, mistake):
            yield _report(cluster.changed(name, received=node.arrived, lacked=None), role, name)
    records = primary.records[:1] if mistake == "forgets proposals" else primary.records
    required = required_nodes(primary.name, set(limits.data_nodes) - {primary.name}, map(_in_sync, records))
    if mistake != "no wait while a node enters":
        required |= {(name, str(id)) for name, id in primary.entering}
    reports_by_id = {(name, str(id)): received for name, id, received in primary.reports}
    if required <= reports_by_id.keys():
        choose = max if mistake == "the first confirmation counts" and len(primary.records) == 1 else min
        common = choose((reports_by_id[each] for each in required), key=len, default=own)
        if new_acknowledged := set(own[: len(common)]) - cluster.acknowledged:
            yield cluster._replace(acknowledged=cluster.acknowledged | new_acknowledged)


def _has_applied(node: Node, lacked: History, mistake: str) -> bool:
    if mistake == "confirms another history":
        return has_reached(parsed(node.applied), parsed(lacked))
    return is_prefix(lacked, node.applied)


def _report(cluster: Cluster, role: str, name: str) -> Cluster:
    """Tell the primary what this node has received."""
    primary, node = getattr(cluster, role), cluster.node(name)
    others = [each for each in primary.reports if each[0] != name]
    reports = tuple(sorted([*others, (name, node.id, node.received)]))
    return cluster._replace(**{role: primary._replace(reports=reports)})


def _apply(cluster: Cluster, name: str) -> Iterator[Cluster]:
    """LiteFS reads what has arrived."""
    node = cluster.node(name)
    if node.is_up and node.has_data and node.applied != node.arrived and not _leads(cluster, name):
        yield cluster.changed(name, applied=node.arrived)


def _leads(cluster: Cluster, name: str) -> bool:
    return any(primary is not None and primary.name == name for primary in (cluster.primary, cluster.old))


def _follow(cluster: Cluster, primary: Primary, limits: Limits) -> Iterator[Cluster]:
    """LiteFS connects to the primary, after it has read everything from the last connection that can still arrive."""
    own = cluster.node(primary.name).applied
    for name in limits.data_nodes:
        node = cluster.node(name)
        if not node.is_up or node.follows == primary.grant or name == primary.name:
            continue
        if node.has_data and node.applied != node.arrived:
            continue
        arrived = node.applied if is_prefix(node.applied, own) else ()
        follower = cluster.changed(name, follows=primary.grant, arrived=arrived, has_data=True, lacked=own)
        old = cluster.old
        yield follower._replace(old=None if old is not None and old.name == name else old)


def _change_standby(cluster: Cluster, primary: Primary, limits: Limits, mistake: str) -> Iterator[Cluster]:
    own = cluster.node(primary.name).applied
    valid = primary.records[0]
    if not primary.entering:
        able = [(name, id) for name, id, received in primary.reports if is_prefix(received, own)]
        target = () if mistake == "enters early" else own
        for count in range(_standby_count(limits, mistake)):
            for standbys in combinations(able, count + 1):
                yield cluster._replace(primary=primary._replace(entering=standbys, target=target))
        if valid.nodes != (primary.name,) and len(primary.records) == 1:
            new = Record(nodes=(primary.name,))
            yield cluster._replace(primary=primary._replace(records=(*primary.records, new)))
    elif len(primary.records) == 1:
        ready = {(name, id) for name, id, received in primary.reports if is_prefix(primary.target, received)}
        if set(primary.entering) <= {*ready, *valid.receivers}:
            new = Record(nodes=(primary.name, *dict(primary.entering)), receivers=primary.entering)
            yield cluster._replace(primary=primary._replace(records=(valid, new), entering=(), target=()))
    for record in primary.records[1:]:
        # Others apply it before the primary learns that.
        if record != cluster.record:
            yield cluster._replace(record=record)
        else:
            yield cluster._replace(primary=primary._replace(records=(record,)))


def _lose_lease(cluster: Cluster, primary: Primary) -> Iterator[Cluster]:
    """The primary is cut off, or stops in an orderly way."""
    if cluster.old is None:
        yield cluster._replace(primary=None, old=primary)
    stopped = Record(nodes=(primary.name,), final=cluster.node(primary.name).applied)
    yield cluster.changed(primary.name, is_up=False)._replace(primary=None, record=stopped)


def _elect(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    if cluster.grants == limits.grants or 2 * sum(node.is_up for node in cluster.nodes) <= limits.nodes:
        return
    for name in limits.data_nodes if cluster.grants else NAMES[:1]:
        node = cluster.node(name)
        # LiteFS asks for the lease once its connection has ended and it has read everything that can still arrive.
        if not node.is_up or (node.has_data and node.applied != node.arrived and not _leads(cluster, name)):
            continue
        received = node.applied if mistake == "ignores what was received" else node.received
        known = Receipt(str(node.id), parsed(received))
        if mistake == "anybody wins" or cluster.record.in_sync().allows(name, parsed(node.applied), known):
            grant = cluster.grants + 1
            record = cluster.record.granted(name)
            old = cluster.old if cluster.old is not None and cluster.old.name != name else None
            ahead = {it.applied for it in cluster.nodes if it.is_up and is_prefix(node.applied, it.applied)}
            for history in sorted(ahead):
                yield cluster.changed(name, follows=0, applied=history, arrived=history, has_data=True)._replace(
                    primary=Primary(name=name, grant=grant, records=(record,)), record=record, old=old, grants=grant
                )


def _fail(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    for name in limits.names:
        node = cluster.node(name)
        if not node.is_up:
            yield cluster.changed(name, is_up=True)
            continue
        if cluster.failures == limits.failures:
            continue
        failed = cluster._replace(failures=cluster.failures + 1)
        id = node.id if mistake == "keeps the id after a restart" else node.id + 1
        # The machine, or all processes.
        yield failed.changed(
            name,
            is_up=False,
            follows=0,
            arrived=node.applied,
            received=(),
            lacked=(),
            id=id,
            has_data=True,
        )._replace(
            primary=None if cluster.primary is not None and cluster.primary.name == name else cluster.primary,
            old=None if cluster.old is not None and cluster.old.name == name else cluster.old,
        )
        if node.arrived != node.applied and not _leads(cluster, name):
            # Only LiteFS.
            yield failed.changed(name, has_data=False, follows=0)


def search(limits: Limits, mistake: str = "") -> tuple[int, list[Cluster]]:
    """Return the number of states, and the way to the first one that breaks a promise."""
    return explore(
        Cluster(nodes=(Node(),) * limits.nodes),
        lambda it: following_states(it, limits, mistake),
        lambda it: _lacks_acknowledged(it) or _has_no_successor(it, limits, mistake),
    )


def walk(limits: Limits, mistake: str, walks: int, seed: int) -> tuple[int, list[Cluster]]:
    """Do the same for random orders of events, which can be longer."""
    chance, states = random.Random(seed), 0
    for _ in range(walks):
        way = [Cluster(nodes=(Node(),) * limits.nodes)]
        while len(way) < _MAX_STEPS and (following := list(following_states(way[-1], limits, mistake))):
            # With equal chances, nodes would fail before anything has happened.
            weights = [_chance(way[-1], each) for each in following]
            way += chance.choices(following, weights)
            if _lacks_acknowledged(way[-1]) or _has_no_successor(way[-1], limits, mistake):
                return states + len(way), way
        states += len(way)
    return states, []


def _chance(before: Cluster, after: Cluster) -> float:
    is_failure = after.failures > before.failures or (before.primary is not None and after.primary is None)
    return 0.05 if is_failure else 10.0 if after.acknowledged > before.acknowledged else 1.0


def _lacks_acknowledged(cluster: Cluster) -> bool:
    return cluster.primary is not None and not cluster.acknowledged <= set(cluster.node(cluster.primary.name).applied)


def _has_no_successor(cluster: Cluster, limits: Limits, mistake: str) -> bool:
    """Return True if the primary has all its standbys, and yet a minority could take all successors with it."""
    primary, standbys = cluster.primary, {name: (cluster.node(name), id) for name, id in cluster.record.receivers}
    if primary is None or len(standbys) < _standby_count(limits, mistake):
        return False
    if any((it.id, it.follows, it.lacked) != (id, primary.grant, None) for it, id in standbys.values()):
        return False  # one has failed already
    successors = [
        name
        for name, (node, _) in standbys.items()
        if cluster.record.in_sync().allows(name, parsed(node.arrived), Receipt(str(node.id), parsed(node.received)))
    ]
    return 2 * (1 + len(successors)) < limits.nodes


def _main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=2)
    parser.add_argument("--grants", type=int, default=2)
    parser.add_argument("--failures", type=int, default=2)
    parser.add_argument("--nodes", type=int, choices=range(3, len(NAMES) + 1), default=3)
    parser.add_argument("--witnesses", type=int, default=0, help="so many of the nodes have no data")
    parser.add_argument("--mistake", choices=MISTAKES + MISTAKES_OF_FIVE, default="")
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
