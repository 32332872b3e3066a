"""The table that `tests.faults.soak` prints at the end."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from statistics import median

from tests.faults.rounds import Round
from tests.support.history import longest_pause
from tests.support.visitor import Outcome

_HEADINGS = (
    "Fault",
    "Rounds",
    "Requests",
    "Acknowledged",
    "Refused",
    "Unknown",
    "Lost",
    "Settling p50 (s)",
    "max",
    "Start max (s)",
    "Without a write max (s)",
    "Without a read max (s)",
    "Findings",
)


def summary(findings: Iterable[str]) -> str:
    """Return the number of findings of each kind."""
    kinds = Counter(finding.partition(":")[0] for finding in findings)
    return ", ".join(f"{count} x {kind}" for kind, count in kinds.items()) or "none"


def table(rounds: Iterable[Round]) -> str:
    """Return a Markdown table with a line per kind of fault, and the errors behind responses with status 500."""
    by_fault = defaultdict(list)
    for each in rounds:
        by_fault[each.fault].append(each)
    lines = [_line(_HEADINGS), _line(["---"] * len(_HEADINGS))]
    lines += [_line(_cells(fault, found)) for fault, found in sorted(by_fault.items())]
    errors = Counter(
        (fault, visit.error)
        for fault, found in by_fault.items()
        for each in found
        for visit in each.visits
        if visit.status == 500
    )
    lines += ["", *(f"- {count} x 500, {fault}: {error}" for (fault, error), count in errors.most_common())]
    return "\n".join(lines)


def _cells(fault: str, rounds: Sequence[Round]) -> list[str]:
    outcomes = Counter(visit.outcome for each in rounds for visit in each.visits)
    settling = [seconds for each in rounds for seconds in each.settling]
    starts = [seconds for each in rounds for seconds in each.starts]
    counts = [
        outcomes.total(),
        outcomes[Outcome.ACKNOWLEDGED],
        outcomes[Outcome.REFUSED] + outcomes[Outcome.UNSENT],
        outcomes[Outcome.UNKNOWN],
        sum(len(each.lost) for each in rounds),
    ]
    seconds = [
        median(settling) if settling else None,
        max(settling, default=None),
        max(starts, default=None),
        max(longest_pause(visit for visit in each.visits if visit.kind) for each in rounds),
        max(longest_pause(visit for visit in each.visits if not visit.kind) for each in rounds),
    ]
    return [
        fault,
        str(len(rounds)),
        *map(str, counts),
        *("-" if figure is None else f"{figure:.1f}" for figure in seconds),
        summary(finding for each in rounds for finding in each.problems),
    ]


def _line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"
