"""The rules for the primary role (../DESIGN.md, "One decision"). Pure: it asks no node, and reads no clock."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntFlag, auto

from litefs_django.conf.directories import is_full
from litefs_django.health.rules import Rule
from litefs_django.health.supervisor_status import SupervisorStatus

MAX_CLOCK_OFFSET = 10.0  # seconds; beyond it, forwarded requests are refused (forwarding/wire/signing.py)
_TAKEOVER_TIME = 2.0  # seconds without LiteFS, in which another node takes over


class Defect(IntFlag):
    """The reasons why a node should not be the primary. They are declared from the mildest to the worst."""

    NONE = 0
    NOT_READY = auto()
    WRONG_CLOCK = auto()
    SERVER_FAILS = auto()
    DISK_FULL = auto()
    CANNOT_WRITE = auto()
    DAMAGED = auto()
    DOWN = auto()
    STOPPING = auto()

    @property
    def is_serious(self) -> bool:
        """True if there is any defect besides NOT_READY."""
        return self not in Defect.NOT_READY

    def describe(self, name: str) -> str:
        worst = max(self)
        return f"{name} {_DESCRIPTIONS[worst]}"


_DESCRIPTIONS = {
    Defect.NOT_READY: "is not ready",
    Defect.WRONG_CLOCK: "has a wrong clock",
    Defect.SERVER_FAILS: "has a server that does not answer",
    Defect.DISK_FULL: "has a full disk",
    Defect.CANNOT_WRITE: "cannot write to its disk",
    Defect.DAMAGED: "has a damaged database",
    Defect.DOWN: "did not answer, or its LiteFS is down",
    Defect.STOPPING: "is stopping",
}
# The defects that make a primary hand over its role, the worst one first.
REASONS = {
    Defect.DAMAGED: "database damaged",
    Defect.DISK_FULL: "disk full",
    Defect.SERVER_FAILS: "application not responding",
    Defect.WRONG_CLOCK: "clock differs from that of most nodes",
}
# These endanger the data, so a handover for them waits for no migration. Nor does it wait for a ready server on the
# successor, if this node has none either.
URGENT = Defect.DISK_FULL | Defect.DAMAGED
_NO_SERVER = Defect.NOT_READY | Defect.SERVER_FAILS


def why_not_primary(status: SupervisorStatus, *, is_ready: bool = True, has_wrong_clock: bool = False) -> Defect:
    """Return a node's defects. The keywords are what the caller has observed about it."""
    found = {
        Defect.NOT_READY: not is_ready or status.held,
        Defect.WRONG_CLOCK: has_wrong_clock,
        Defect.SERVER_FAILS: status.node in status.failing_servers and not status.held,
        Defect.DISK_FULL: is_full(status.free_space),
        Defect.CANNOT_WRITE: any(problem.rule in (Rule.DISK_FAILS, Rule.WRITES_FAIL) for problem in status.problems),
        Defect.DAMAGED: status.damaged,
        Defect.DOWN: not status.serves and not status.damaged,
        Defect.STOPPING: status.stopping,
    }
    defects = Defect.NONE
    for defect, is_found in found.items():
        if is_found:
            defects |= defect
    return defects


def wrong_clocks(clocks: Mapping[str, float]) -> set[str]:
    """Return the nodes whose clock is far from a majority of these clocks."""
    wrong = set()
    for name, clock in clocks.items():
        far = [other for other in clocks.values() if abs(clock - other) > MAX_CLOCK_OFFSET]
        if 2 * len(far) > len(clocks):
            wrong.add(name)
    return wrong


def rank(others: Mapping[str, Defect], tolerated: Defect = ~Defect.STOPPING) -> list[list[str]]:
    """Return the possible successors in groups, the least bad first. The default is for a primary that stops."""
    # As numbers, sets of defects sort by their worst one.
    kinds = sorted({defects for defects in others.values() if defects in tolerated})
    return [[name for name, defects in others.items() if defects == kind] for kind in kinds]


def why_not_promote(target: Defect, own: Defect, *, migrates: bool) -> Defect:
    """Return the defects that prevent a requested switchover. A node migrates before its server starts."""
    tolerated = Defect.NOT_READY
    # These defects do not count against the target if this primary has them, too.
    tolerated |= own & (Defect.WRONG_CLOCK | Defect.DISK_FULL)
    if migrates or own & _NO_SERVER:
        tolerated |= _NO_SERVER | Defect.WRONG_CLOCK
    return target & ~tolerated


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """The facts for one decision. None stands for a probe without a result."""

    is_primary: bool = False
    deadlocked_for: float = 0.0  # seconds
    disk_fails: bool = False
    write_fault: str = ""
    stall: str = ""  # a replica applies nothing, although a primary has more
    has_successor: bool | None = None  # another node may take over if LiteFS is killed
    is_undamaged: bool | None = None  # by a check since the write fault began

    own: Defect = Defect.NONE
    paused: Defect = Defect.NONE  # all nodes may have these: a recent handover has not helped
    others: Mapping[str, Defect] | None = None  # None also while no switchover may begin
    better: Mapping[str, str] = field(default_factory=dict)  # the preferred nodes that are due, each with the reason


@dataclass(frozen=True, slots=True)
class Stay:
    """Change nothing. A `reason` is logged."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class HandOver:
    """Make one of the successors the primary. Without a `defect`, the successor is a preferred node."""

    reason: str
    successors: Sequence[Sequence[str]]  # as from `rank`
    defect: Defect = Defect.NONE


@dataclass(frozen=True, slots=True)
class Restart:
    """Kill LiteFS, which needs no working disk, and start it again after `pause` seconds."""

    reason: str
    pause: float = 0.0


def decide(facts: Situation) -> Stay | HandOver | Restart:
    """Return what this node does next.

    Invariants:

    - A restart comes before a handover: it needs no working disk.
    - A handover goes only to a node with a lesser defect, or to a preferred node without any. So the role cannot
      move in a circle, unless the defect moves with it. `paused` covers that case.
    - A handover loses no write if these facts are outdated. `Switchover.run` checks the target again.
    """
    # A primary that no node can replace keeps serving reads. LiteFS would not start again with a damaged database.
    if facts.disk_fails and (not facts.is_primary or facts.has_successor):
        return Restart("the disk does not work, stopping LiteFS", _TAKEOVER_TIME)
    if facts.deadlocked_for:
        return Restart(f"LiteFS has not responded for {facts.deadlocked_for:.0f} s, restarting it")
    if facts.write_fault and (facts.has_successor or facts.is_undamaged):
        return Restart(f"{facts.write_fault}, restarting LiteFS", _TAKEOVER_TIME if facts.has_successor else 0.0)
    if facts.stall and not facts.is_primary:
        return Restart(f"{facts.stall}, restarting LiteFS")
    if not facts.is_primary or facts.others is None:
        return Stay()
    for defect in REASONS:
        if defect in facts.own:
            return _give_up(defect, facts, facts.others)
    for name, reason in facts.better.items():
        if facts.others.get(name) == Defect.NONE:
            return HandOver(reason, [[name]])
    return Stay()


def _give_up(defect: Defect, facts: Situation, others: Mapping[str, Defect]) -> Stay | HandOver:
    """Return a handover to the nodes that are less bad than this primary, or the reason why it keeps the role."""
    reason = REASONS[defect]
    if defect in facts.paused:
        return Stay(f"{reason}, still the primary: All nodes may have this problem. The last switchover did not help.")
    # A primary with a wrong clock still saves the writes of its own visitors.
    tolerated = Defect.NONE if defect == Defect.WRONG_CLOCK else Defect.WRONG_CLOCK
    if defect in URGENT and facts.own & _NO_SERVER:
        tolerated |= _NO_SERVER
    if successors := rank(others, tolerated):
        return HandOver(reason, successors, defect)
    return Stay(f"{reason}, still the primary: No other node is fit for the role. litefs_status has details.")
