"""Checks of visits against the rows that exist at the end: which errors, losses and old reads a fault excuses."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from tests.support.visitor import Outcome, Visit

# Seconds for an acknowledged write to reach another node, on a busy machine.
REPLICATION = 1.0


@dataclass(frozen=True, slots=True)
class Disturbance:
    """The time from the fault until the cluster worked again, in seconds of CLOCK_BOOTTIME.

    Acknowledged writes may be lost during `losses`, requests may fail with status 500 during `moments`.
    """

    began: float
    settled: float
    losses: Sequence[tuple[float, float]] = ()
    moments: Sequence[tuple[float, float]] = ()

    def excuses(self, *visits: Visit) -> bool:
        """Return True if one of these visits overlaps the disturbance."""
        return _touches(visits, [(self.began, self.settled)])


NO_DISTURBANCE = Disturbance(math.inf, math.inf)


def longest_pause(visits: Iterable[Visit]) -> float:
    """Return the longest time without an acknowledged visit, in seconds."""
    ends = sorted(visit.ended for visit in visits if visit.outcome is Outcome.ACKNOWLEDGED)
    return max((after - before for before, after in pairwise(ends)), default=math.inf)


def _touches(visits: Iterable[Visit], times: Sequence[tuple[float, float]]) -> bool:
    return any(began - REPLICATION < visit.ended and visit.began < ended for visit in visits for began, ended in times)


def find_wrong(
    visits: Sequence[Visit], rows: Sequence[str], counters: Mapping[str, int], disturbance: Disturbance
) -> tuple[list[str], list[Visit]]:
    """Return the findings, each of which begins with its kind and a colon, and the lost writes.

    `rows` are the names of the tags in commit order.
    """
    writes = [visit for visit in visits if visit.kind]
    place = {name: number for number, name in enumerate(rows)}
    acknowledged = [write for write in writes if write.claims_saved]
    kept = sorted((write for write in acknowledged if write.name in place), key=lambda write: place[write.name])
    lost = [write for write in acknowledged if write.name not in place]
    tags = {write.name for write in writes if write.kind == "tag"}  # they change no counter
    counted = [visit for visit in visits if visit.name not in tags]
    findings = [
        *_unexpected_rows(writes, rows),
        *_out_of_order(kept),
        *_wrong_losses(lost, kept, disturbance),
        *_wrong_counters(counted, [name for name in rows if name not in tags], counters, disturbance),
        *_stale(counted, disturbance),
        *_wrong_answers(visits, disturbance),
    ]
    return findings, lost


def _unexpected_rows(writes: Sequence[Visit], rows: Sequence[str]) -> list[str]:
    counts = Counter(rows)
    refused = [write for write in writes if write.outcome in (Outcome.REFUSED, Outcome.UNSENT)]
    return [
        *(f"present {count} times: {name}" for name, count in counts.items() if count > 1),
        *(f"refused, but present: {write}" for write in refused if write.name in counts),
        *(f"rolled back, but present: {name}" for name in sorted(set(rows) - {write.name for write in writes})),
    ]


def _out_of_order(kept: Sequence[Visit]) -> list[str]:
    """Find writes that were committed after a write that began later than they ended."""
    wrong = []
    latest: Visit | None = None
    for write in kept:
        if latest is not None and write.ended < latest.began:
            wrong.append(f"committed after a later one: {write}, {latest}")
        if latest is None or write.began > latest.began:
            latest = write
    return wrong


def _wrong_losses(lost: Sequence[Visit], kept: Sequence[Visit], disturbance: Disturbance) -> list[str]:
    wrong = []
    for write in lost:
        # The node that acknowledged the last write before this one was the primary.
        earlier = [other for other in kept if other.ended < write.began]
        if earlier and earlier[-1].by != write.by:
            wrong.append(f"acknowledged by an old primary: {write}, after {earlier[-1]}")
        if not _touches([write], disturbance.losses):
            wrong.append(f"lost without a failure: {write}")
    return wrong


def _wrong_counters(
    writes: Sequence[Visit], rows: Sequence[str], counters: Mapping[str, int], disturbance: Disturbance
) -> list[str]:
    """Compare each visitor's counter with the number of the visitor's rows.

    They may differ by the writes in autocommit mode, which are two transactions: one may have failed or be lost.
    """
    there = Counter(name.rpartition("-")[0] for name in rows)
    halves = Counter(
        write.visitor
        for write in writes
        if write.kind == "autocommit"
        and (write.outcome is not Outcome.ACKNOWLEDGED or _touches([write], disturbance.losses))
    )
    return [
        f"wrong counter: {counters.get(visitor, 0)} of {visitor}, who has {there[visitor]} rows"
        for visitor in sorted({write.visitor for write in writes})
        if abs(counters.get(visitor, 0) - there[visitor]) > halves[visitor]
    ]


def _stale(visits: Iterable[Visit], disturbance: Disturbance) -> list[str]:
    """Find reads that miss the visitor's last write, or are older than the visitor's last read."""
    by_visitor = defaultdict(list)
    for visit in visits:
        if visit.outcome is Outcome.ACKNOWLEDGED:
            by_visitor[visit.visitor].append(visit)
    wrong = []
    for own in by_visitor.values():
        own.sort(key=lambda visit: visit.began)
        last = own[0]
        for visit in own[1:]:
            is_older = visit.value < last.value + bool(visit.kind) or visit.session < last.session
            if is_older and not disturbance.excuses(last, visit):
                wrong.append(f"went back in time: {visit}, after {last}")
            last = visit
    return wrong


def _wrong_answers(visits: Iterable[Visit], disturbance: Disturbance) -> list[str]:
    """Find errors without a fault, and errors during a fault other than 503, 504 and a brief 500."""
    wrong = []
    for visit in visits:
        if visit.outcome is Outcome.ACKNOWLEDGED:
            continue
        answer = str(visit.status or "no answer")
        if not disturbance.excuses(visit):
            wrong.append(f"{answer} without a fault: {visit}")
        elif visit.status == 500 and not _touches([visit], disturbance.moments):
            wrong.append(f"persistent 500: {visit}")
        elif visit.status not in (None, 500, 503, 504):
            wrong.append(f"unexpected {answer}: {visit}")
    return wrong


def find_stuck(threads: Mapping[str, str], visits: Sequence[Visit]) -> list[str]:
    """Find threads that have not answered a read with 200, nor, on the primary, a write.

    `threads` are the living threads and their nodes.
    """
    answered = [visit for visit in visits if visit.outcome is Outcome.ACKNOWLEDGED]
    primary = next((visit.by for visit in reversed(answered) if visit.kind), None)
    reading = {visit.thread for visit in answered if not visit.kind}
    writing = {visit.thread for visit in answered if visit.kind}
    errors = {visit.thread: visit.error for visit in visits if visit.status == 500}
    return [
        f"stuck thread: {thread} of {node}: {errors.get(thread, 'no answer')}"
        for thread, node in sorted(threads.items())
        if thread not in reading or (node == primary and thread not in writing)
    ]
