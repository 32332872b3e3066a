"""The text of an alert. `manage.py litefs_alerts` adds the site's name."""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from litefs_django.alerts.ledger import LedgerEntry
from litefs_django.health.backup import formatted_duration
from litefs_django.health.rules import Problem, Rule, join_by_cause

_MAX_LINE = 600  # characters
_MAX_BODY = 8000  # the messages must fit into an environment variable


class Message(NamedTuple):
    subject: str
    body: str


def compose(
    news: Collection[LedgerEntry], lasting: Sequence[Problem], sender: str, primary: str | None, now: float
) -> Message:
    """Return a message with the news and all lasting problems. Some services cut it, so the worst comes first."""
    opened = [entry for entry in news if entry.kind == "open"]
    changes = sorted((entry for entry in news if entry.kind == "change"), key=lambda entry: entry.made_at)
    ended = [entry for entry in news if entry.kind == "ended"]
    seen = f"{primary} as the primary" if primary else "no primary"
    lines = [f"Sent by {sender}, which sees {seen}."]
    lines += _describe_lasting(lasting)
    if changes:
        lines += [""]
        lines += [f"{formatted_duration(now - entry.made_at)} ago, {entry.problem.message}" for entry in changes]
        lines += ["Visitors who saved something then had to wait, or saw an error."]
    if ended:
        lines += _describe_ended(ended)

    if opened:
        topic = _topic(opened, "the site is overloaded")
        subject = f"{topic[0].upper()}{topic[1:]}{'' if primary else ', no primary'}"
    elif changes:
        subject = f"{changes[-1].problem.node} has become the primary"
    elif ended:
        subject = f"{'Partly resolved' if lasting else 'Resolved'}: {_topic(ended, 'the site is no longer overloaded')}"
    else:
        subject = f"{sender} can send alerts again"
    return Message(one_line(subject), "\n".join(map(one_line, lines))[:_MAX_BODY])


def _describe_lasting(problems: Sequence[Problem]) -> Iterator[str]:
    is_noticed = any(problem.rule.affects_visitors for problem in problems)
    # Errors come before warnings, and problems of the cluster before those of a node.
    ordered = sorted(join_by_cause(problems), key=lambda problem: (problem.rule.level != "error", bool(problem.node)))
    for problem in ordered:
        yield from ("", f"Problem ({problem.id}): {problem.message}")
        if problem.rule.affects_visitors or not is_noticed:  # otherwise, it would contradict another problem
            yield problem.rule.effect
        yield f"Fix: {problem.hint}"


def _describe_ended(entries: Collection[LedgerEntry]) -> Iterator[str]:
    observers = {(entry.problem.id, entry.problem.node): entry.observer for entry in entries}
    yield ""
    for problem in join_by_cause([entry.problem for entry in entries]):
        yield f"Ended ({problem.id}, seen by {observers[problem.id, problem.node]}): {problem.message}"
    yield "This no longer affects visitors."


def one_line(text: str) -> str:
    """Return a text that cannot add a line or a mail header."""
    return "".join(character if character.isprintable() else " " for character in text[:_MAX_LINE])


def _topic(entries: Collection[LedgerEntry], about_overload: str) -> str:
    others = [entry.problem for entry in entries if entry.problem.rule is not Rule.OVERLOADED]
    parts = []
    if len(others) < len(entries):
        parts.append(about_overload)
    if others:
        names = {problem.node or "the backup" for problem in others if problem.node or problem.rule.subject == "backup"}
        parts.append(f"problem with {', '.join(sorted(names)) or 'the cluster'}")
    return "; ".join(parts)
