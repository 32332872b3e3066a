"""The problems that one node sees, with the circumstances that matter for alerts. Pure."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from litefs_django.alerts import times
from litefs_django.health.backup import backup_reports, problem_age
from litefs_django.health.facts import Facts
from litefs_django.health.judge import find_problems
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.supervisor_status import SupervisorStatus

_NEVER_PLANNED = (
    Rule.DISK_FULL,
    Rule.DATABASE_DAMAGED,
    Rule.TWO_PRIMARIES,
    Rule.TWO_CLUSTERS,
    Rule.ALERTS_FAIL,
    Rule.UNFINISHED,
)
_EXPLAIN_SERVER = (Rule.SERVER_HELD, Rule.CADDY_DOWN, Rule.RELEASE_OUTDATED, Rule.OVERLOADED)
# For each rule, those that the judge reports instead of it.
_HIDDEN_BY = {
    Rule.DISK_LOW: (Rule.DISK_FULL, Rule.DISK_FAILS),
    Rule.DISK_FULL: (Rule.DISK_FAILS,),
    Rule.UNREPLICATED: (Rule.DISK_FAILS,),
    Rule.SERVER_DOWN: _EXPLAIN_SERVER,
    Rule.SERVER_UNREACHABLE: (Rule.SERVER_DOWN, *_EXPLAIN_SERVER),
    Rule.NO_STANDBY: (Rule.WRITES_REFUSED, Rule.NO_CANDIDATE, Rule.LEASE_UNKNOWN),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """The result of one check."""

    problems: Mapping[str, Problem]  # by `key_of`
    primary: str | None
    supervisors: Mapping[str, SupervisorStatus] = field(default_factory=dict)
    planned: Collection[str] = ()  # the keys of problems that a deploy or a restart explains
    unknown: Collection[str] = ()  # the nodes that are down or restarting
    ages: Mapping[str, float] = field(default_factory=dict)  # seconds, for problems that are timed across restarts

    @property
    def is_migrating(self) -> bool:
        return any(status.migrating for status in self.supervisors.values())

    def may_hide(self, problem: Problem) -> bool:
        """Return True if the problem could exist although this view lacks it."""
        rules = _HIDDEN_BY.get(problem.rule, ())
        nodes = {other.node for other in self.problems.values() if other.rule in rules}
        # A problem of the cluster has the node "". It can hide a problem of any node, and be hidden by one.
        if nodes and (not problem.node or nodes & {"", problem.node}):
            return True
        return self.primary is None or (problem.node or self.primary) in self.unknown


def key_of(problem: Problem) -> str:
    """Return the identity of a problem. Its message changes, because it contains durations and errors."""
    return f"{problem.id} {problem.node}"


def make_view(facts: Facts) -> View:
    """Return the problems in these facts, and which of them a deploy or a restart explains."""
    statuses = facts.supervisors
    primary = next((report.name for report in facts.reports if report.is_primary), None)
    silent = {name for name, status in statuses.items() if status.error}
    without_litefs = {report.name for report in facts.reports if report.info is None}
    young = {name for name, status in statuses.items() if status.uptime is not None and status.uptime < times.RESTART}
    restarting = young | {name for name, status in statuses.items() if status.stopping}
    if primary:
        restarting |= _find_copying(facts)
    is_deploying = any(status.held or status.migrating for status in statuses.values())

    def is_planned(problem: Problem) -> bool:
        if problem.node in silent or problem.rule in _NEVER_PLANNED:
            return False
        if is_deploying:
            return True
        return problem.node in restarting if problem.node else bool(restarting)

    problems = _join_by_key(find_problems(facts))
    for name in sorted(young):  # a node in a crash loop may be up at each check
        restart = Rule.NODE_DOWN.problem(f"{name}: litefs_run has just started again.", name)
        problems.setdefault(key_of(restart), restart)
    failing = [key for key, problem in problems.items() if problem.rule is Rule.BACKUP_FAILS]
    return View(
        problems=problems,
        primary=primary,
        supervisors=statuses,
        planned={key for key, problem in problems.items() if is_planned(problem)},
        unknown=silent | without_litefs | young,
        ages={} if is_deploying else {key: problem_age(backup_reports(facts)) for key in failing},
    )


def _find_copying(facts: Facts) -> set[str]:
    """Return the nodes that have not started the application yet: they first copy or restore the databases."""
    supervisors = {name: facts.supervisor(name) for name in facts.answering}
    return {name for name, status in supervisors.items() if status.uptime and not status.application}


def _join_by_key(problems: Iterable[Problem]) -> dict[str, Problem]:
    """Return one problem for each key, with the messages of all."""
    joined: dict[str, Problem] = {}
    for problem in problems:
        key = key_of(problem)
        first = joined.get(key)
        joined[key] = replace(first, message=f"{first.message} {problem.message}") if first else problem
    return joined
