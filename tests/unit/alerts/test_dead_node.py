"""The problems are those that deployed machines report after a power cut."""

from typing import Literal

from litefs_django.alerts.ledger import LedgerEntry
from litefs_django.alerts.message import compose
from litefs_django.health.rules import Problem, Rule

DEAD = [
    Rule.NODE_DOWN.problem("a: no answer.", "a"),
    Rule.VOTER_UNREACHABLE.problem("The lease process of a is unreachable.", "a"),
    Rule.NO_STANDBY.problem("Only b has each write."),
]
WITNESS = Rule.VOTER_UNREACHABLE.problem("The lease process of c is unreachable.", "c")


def lines(problems: list[Problem], kind: Literal["open", "ended"] = "open") -> list[str]:
    news = [
        LedgerEntry(kind=kind, problem=it, observer="b", pending=frozenset(), made_at=0, seen_at=0) for it in problems
    ]
    return compose(news, problems if kind == "open" else [], "b", "b", 0).body.splitlines()[2:]


def test_a_dead_node_is_one_problem() -> None:
    assert lines(DEAD) == [
        "Problem (node-down): a: no answer. Only b has each write.",
        "Requests that reach this node may fail.",
        f"Fix: {DEAD[0].hint}",
    ]
    assert lines(DEAD, "ended")[:-1] == ["Ended (node-down, seen by b): a: no answer. Only b has each write."]


def test_problems_with_another_cause_remain() -> None:
    assert sum(line.startswith("Problem") for line in lines(DEAD[1:])) == 2
    assert f"Problem (voter-unreachable): {WITNESS.message}" in lines([*DEAD, WITNESS])


def test_visitors_notice_nothing_only_if_that_is_true_of_all_problems() -> None:
    assert "Visitors notice nothing yet." in lines([WITNESS])
    assert "Visitors notice nothing yet." not in lines([*DEAD, WITNESS])
