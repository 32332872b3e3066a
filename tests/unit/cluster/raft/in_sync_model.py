"""Every order of events in a small cluster, with the rules of in_sync.py.

Run `python -m tests.unit.cluster.raft.in_sync_model`.

A transaction is agreed once all nodes in the record have it, or the primary has stopped in an orderly way with it. No
later primary may lack it. The model writes, replicates, updates the record, stops the primary, ends nodes in any way,
and lets each node win the lease that is allowed to. After an orderly stop, a node that has everything must remain
allowed until the next primary has changed the record. Option --mistake breaks one rule, which the search must notice.
"""

import argparse
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from litefs_django.cluster.raft.rules.in_sync import NO_RECORD, InSync
from litefs_django.litefs.positions import Position, parse_positions

NAMES = ("a", "b", "c")
DATABASE = "db"
MISTAKES = ("anybody wins", "enters early", "forgets who is complete", "forgets who stopped", "ignores positions")

# The transactions of a node, by number.
History = tuple[int, ...]


class Limits(NamedTuple):
    """How much can happen."""

    transactions: int = 3
    grants: int = 3
    lost_disks: int = 1
    witness: bool = False

    @property
    def data_nodes(self) -> tuple[str, ...]:
        return NAMES[:2] if self.witness else NAMES


class Cluster(NamedTuple):
    """One state. `following` are the nodes that have connected to the current primary.

    `complete` were running and had the final positions when the primary got the lease. Its first record empties that.
    """

    histories: tuple[History, ...]
    up: frozenset[str] = frozenset(NAMES)
    primary: str | None = None
    following: frozenset[str] = frozenset()
    writing_on: frozenset[str] = frozenset()  # former primaries that do not know it yet
    complete: frozenset[str] = frozenset()
    nodes: tuple[str, ...] = ()
    settled: History = ()
    final: History | None = None
    agreed: History = ()
    transactions: int = 0
    grants: int = 0
    lost_disks: int = 0

    def history(self, name: str) -> History:
        return self.histories[NAMES.index(name)]

    def with_history(self, name: str, history: History) -> Cluster:
        index = NAMES.index(name)
        return self._replace(histories=(*self.histories[:index], history, *self.histories[index + 1 :]))


@cache
def positions(history: History) -> dict[str, str]:
    """Return the positions of a database with this history: the checksum is the history itself."""
    return {DATABASE: f"{len(history):016x}/{''.join(map(str, history)):.<16}"} if history else {}


@cache
def parsed(history: History) -> dict[str, Position]:
    return parse_positions(positions(history))


def history_of(texts: dict[str, str]) -> History:
    return tuple(int(number) for number in texts[DATABASE].partition("/")[2].strip(".")) if texts else ()


def record(cluster: Cluster) -> InSync:
    final = None if cluster.final is None else positions(cluster.final)
    return replace(NO_RECORD, nodes=cluster.nodes, settled=positions(cluster.settled), final=final)


def with_record(cluster: Cluster, new: InSync) -> Cluster:
    final = None if new.final is None else history_of(new.final)
    return cluster._replace(nodes=new.nodes, settled=history_of(new.settled), final=final)


def with_agreed(cluster: Cluster) -> Cluster:
    """Return the state with the transactions that all nodes in the record have."""
    if cluster.primary is None or not cluster.nodes:
        return cluster
    source = cluster.history(cluster.primary)
    common = min((common_part(source, cluster.history(name)) for name in cluster.nodes), key=len)
    return cluster._replace(agreed=common) if len(common) > len(cluster.agreed) else cluster


@cache
def common_part(one: History, other: History) -> History:
    return tuple(number for number, same in zip(one, other, strict=False) if number == same)


def following_states(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    yield from _writes(cluster, limits)
    if cluster.primary is not None:
        yield from _replication(cluster, limits)
        yield from _updates(cluster, limits, mistake)
        yield _stopped(cluster, cluster.primary, mistake)
    yield from _failures(cluster, limits)
    if cluster.primary is None and len(cluster.up) >= 2 and cluster.grants < limits.grants:
        for name in cluster.up.intersection(limits.data_nodes):
            known = parsed(cluster.settled if mistake == "ignores positions" else cluster.history(name))
            if mistake == "anybody wins" or record(cluster).allows(name, known):
                yield _granted(cluster, name, limits, mistake)


def _granted(cluster: Cluster, name: str, limits: Limits, mistake: str) -> Cluster:
    running = cluster.up.intersection(limits.data_nodes)
    proposed = record(cluster)
    if mistake != "forgets who is complete":
        proposed = proposed.with_complete({other: parsed(cluster.history(other)) for other in running})
    return with_record(cluster, proposed.granted(name))._replace(
        primary=name,
        following=frozenset(),
        writing_on=cluster.writing_on - {name},
        complete=frozenset(other for other in running if cluster.history(other) == cluster.final),
        grants=cluster.grants + 1,
    )


def _writes(cluster: Cluster, limits: Limits) -> Iterator[Cluster]:
    if cluster.transactions < limits.transactions:
        for name in {*cluster.writing_on, cluster.primary} - {None}:
            assert name is not None
            after = cluster.with_history(name, (*cluster.history(name), cluster.transactions))
            yield after._replace(transactions=cluster.transactions + 1)


def _replication(cluster: Cluster, limits: Limits) -> Iterator[Cluster]:
    """A follower gets the next transaction. If its history is another one, it gets everything at once."""
    assert cluster.primary is not None
    source = cluster.history(cluster.primary)
    for name in cluster.up.intersection(limits.data_nodes) - {cluster.primary}:
        own = cluster.history(name)
        connected = cluster._replace(following=cluster.following | {name}, writing_on=cluster.writing_on - {name})
        if name not in cluster.following or own != source:
            yield connected.with_history(name, source[: len(own) + 1] if source[: len(own)] == own else source)


def _updates(cluster: Cluster, limits: Limits, mistake: str) -> Iterator[Cluster]:
    """The primary writes a record: the nodes of the last one may stay, and those with all settled data may enter."""
    primary = cluster.primary
    assert primary is not None
    source = cluster.history(primary)
    shares = {name for name in limits.data_nodes if source[: len(cluster.history(name))] == cluster.history(name)}
    may_enter = {name for name in shares if mistake == "enters early" or cluster.history(name) == source}
    for nodes in ({primary}, {primary, *may_enter}, {primary, *may_enter, *cluster.nodes}):
        common = min((common_part(source, cluster.history(name)) for name in nodes), key=len)
        settled = max(cluster.settled, common, key=len)
        new = replace(record(cluster), nodes=tuple(sorted(nodes)), settled=positions(settled))
        yield with_record(cluster, new)._replace(complete=frozenset())


def _stopped(cluster: Cluster, name: str, mistake: str) -> Cluster:
    """The primary's LiteFS ends in an orderly way."""
    history = cluster.history(name)
    if mistake != "forgets who stopped":
        cluster = with_record(cluster, record(cluster).stopped(name, positions(history)))
    down = cluster._replace(primary=None, up=cluster.up - {name})
    return down._replace(following=frozenset(), complete=frozenset(), agreed=history)


def _failures(cluster: Cluster, limits: Limits) -> Iterator[Cluster]:
    """A node ends or starts, loses its disk, or the primary is cut off and writes on for a while."""
    for name in NAMES:
        if name not in cluster.up:
            yield cluster._replace(up=cluster.up | {name})
            # The positions in the record are some seconds old, but not for all the time that a new disk takes.
            if cluster.lost_disks < limits.lost_disks and cluster.history(name) and cluster.settled == cluster.agreed:
                emptied = cluster.with_history(name, ())
                yield emptied._replace(lost_disks=cluster.lost_disks + 1, complete=cluster.complete - {name})
            continue
        down = cluster._replace(up=cluster.up - {name}, writing_on=cluster.writing_on - {name})
        yield down._replace(
            following=cluster.following - {name}, primary=None if cluster.primary == name else cluster.primary
        )
    if cluster.primary is not None:
        yield cluster._replace(primary=None, writing_on=cluster.writing_on | {cluster.primary}, following=frozenset())


def explore[State](
    first: State, following: Callable[[State], Iterable[State]], is_wrong: Callable[[State], bool]
) -> tuple[int, list[State]]:
    """Return the number of states, and the shortest way to a wrong one."""
    before: dict[State, State | None] = {first: None}
    queue = deque([first])
    while queue:
        if is_wrong(state := queue.popleft()):
            way = [state]
            while (earlier := before[way[0]]) is not None:
                way.insert(0, earlier)
            return len(before), way
        for new in following(state):
            if new not in before:
                before[new] = state
                queue.append(new)
    return len(before), []


def search(limits: Limits, mistake: str = "") -> tuple[int, list[Cluster]]:
    """Return the number of states, and the way to the first one that breaks a promise."""
    return explore(
        Cluster(histories=((),) * len(NAMES)),
        lambda it: map(with_agreed, following_states(it, limits, mistake)),
        lambda it: _lacks_agreed(it) or _refuses_complete_node(it),
    )


def _lacks_agreed(cluster: Cluster) -> bool:
    return cluster.primary is not None and cluster.history(cluster.primary)[: len(cluster.agreed)] != cluster.agreed


def _refuses_complete_node(cluster: Cluster) -> bool:
    return any(not record(cluster).allows(name, parsed(cluster.history(name))) for name in cluster.complete)


def _main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=3)
    parser.add_argument("--grants", type=int, default=3)
    parser.add_argument("--lost-disks", type=int, default=1)
    parser.add_argument("--witness", action="store_true", help="The third node has no data.")
    parser.add_argument("--mistake", choices=MISTAKES, default="")
    options = vars(parser.parse_args())
    count, way = search(mistake=options.pop("mistake"), limits=Limits(**options))
    result = "the last one breaks a promise" if way else "no agreed transaction is lost"
    sys.stdout.write("".join(f"{cluster}\n" for cluster in way) + f"{count:,} states; {result}\n")
    return 1 if way else 0


if __name__ == "__main__":
    sys.exit(_main())
