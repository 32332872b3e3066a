"""Joins a node that is down and its consequences into one problem, for people. Programs get each broken rule."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from litefs_django._litefs.health.rules import Problem, Rule

# For a node that is down, these only repeat `node-down`.
SYMPTOMS = (Rule.VOTER_UNREACHABLE, Rule.SUPERVISOR_DOWN, Rule.SERVER_DOWN, Rule.SERVER_UNREACHABLE, Rule.ADDRESS_DOWN)


def join_by_cause(problems: Collection[Problem]) -> list[Problem]:
    """Return the problems without those that a `node-down` explains. Add a missing standby to its message.

    Problems that stop all writes remain, because they have fixes of their own.
    """
    down = [problem for problem in problems if problem.rule is Rule.NODE_DOWN]
    if not down:
        return list(problems)
    down_nodes = {problem.node for problem in down}
    risks = [problem for problem in problems if problem.rule is Rule.NO_STANDBY]
    joined = []
    for problem in problems:
        is_symptom = problem.node in down_nodes and problem.rule in SYMPTOMS
        if problem is down[0]:
            message = " ".join(part.message for part in (problem, *risks))
            joined.append(replace(problem, message=message))
        elif not is_symptom and problem not in risks:
            joined.append(problem)
    return joined
