"""Finds all problems of a cluster in a snapshot. Pure: it asks no node, and reads no file."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from litefs_django._litefs.health.backup import backup_problems, backup_reports
from litefs_django._litefs.health.disk import disk_problems
from litefs_django._litefs.health.facts import Facts
from litefs_django._litefs.health.in_sync import in_sync_problems
from litefs_django._litefs.health.load import load_problems, overloaded_nodes
from litefs_django._litefs.health.replication import replication_problems
from litefs_django._litefs.health.rules import Problem, Rule
from litefs_django._litefs.health.supervisor_status import HEARTBEAT_CHANNEL
from litefs_django._litefs.replication import unreplicated

_CLOCK_TOLERANCE = 1.0  # seconds; LiteFS reports no fractions
_WITHOUT_SERVER = (Rule.CADDY_DOWN, Rule.RELEASE_OUTDATED)  # these explain why a server does not answer


def find_problems(facts: Facts) -> list[Problem]:
    """Return what is wrong. Commands, the admin page, the metrics and the alerts all show this list."""
    raft = (_lease_problems, _voter_problems, in_sync_problems) if facts.settings.has_lease_process else ()
    checks = (replication_problems, *raft, _node_problems, _server_problems, load_problems, _clock_problems)
    return [*(problem for check in checks for problem in check(facts)), *backup_problems(backup_reports(facts))]


def _lease_problems(facts: Facts) -> Iterator[Problem]:
    for name, status in facts.supervisors.items():
        if status.lease is None and (status is facts.own or not status.error):
            reason = status.error or f"The lease process of {name} does not answer."
            yield Rule.LEASE_UNKNOWN.problem(f"The lease is unknown: {reason}", name)
    lease = facts.lease
    if lease and lease.leader is None:
        message = f"No Raft leader (term {lease.term}), so no node can be primary. {lease.vote_status}"
        yield Rule.NO_MAJORITY.problem(message)
    elif lease and lease.members and 2 * len({*lease.members} & {*lease.reachable}) <= len(lease.members):
        yield Rule.NO_MAJORITY.problem(f"No majority of the {len(lease.members)} members is connected.")
    modes = {name: status.synchronous_mode for name, status in facts.supervisors.items() if status.synchronous_mode}
    if len(set(modes.values())) > 1:
        values = ", ".join(f"{mode} on {name}" for name, mode in modes.items())
        yield Rule.MODES_DIFFER.problem(f'LITEFS["SYNCHRONOUS_MODE"] is {values}.')


def _voter_problems(facts: Facts) -> Iterator[Problem]:
    lease = facts.lease
    if lease is None:
        return
    for name, reason in lease.refused.items():
        yield Rule.VOTER_REFUSED.problem(reason, name)
    views = {name: status.lease for name, status in facts.supervisors.items() if status.lease}
    for name in (name for name in lease.members if name not in lease.refused):
        if cut_off := [other for other, view in views.items() if other in lease.members and name not in view.reachable]:
            where = f" from {' and '.join(cut_off)}" if len(cut_off) < len(views) else ""
            yield Rule.VOTER_UNREACHABLE.problem(f"The lease process of {name} is unreachable{where}.", name)
    for node in facts.settings.cluster.nodes if lease.members else ():  # a new cluster has no members
        if node.name not in lease.members and (node.priority or node.is_witness):
            message = f"{node.name} is not a member: it does not vote and cannot become the primary."
            yield Rule.NOT_MEMBER.problem(message, node.name)


def _node_problems(facts: Facts) -> Iterator[Problem]:
    settings = facts.settings
    running = {*facts.answering, *(facts.lease.reachable if facts.lease else ())}
    for name, status in facts.supervisors.items():
        # Without Raft, LiteFS may run without litefs_run.
        if name in running and status.error and (status is not facts.own or status.hangs):
            yield Rule.SUPERVISOR_DOWN.problem(f"{name}: litefs_run does not answer.", name)
        for problem in status.problems:
            hint = problem.hint or problem.rule.problem("", name).hint
            yield replace(problem, message=f"{name}: {problem.message}", hint=hint, node=name)
        if lock := status.orphans_lock:
            yield Rule.WORKER_ORPHANS.problem(
                f"{name}: processes of --on-primary commands from an earlier litefs_run are still running, so new "
                f"commands cannot start. List the processes with `fuser {lock}` on {name}, and kill them.",
                name,
            )
        for channel, error in status.alert_errors.items():
            rule = Rule.HEARTBEAT_FAILS if channel == HEARTBEAT_CHANNEL else Rule.ALERTS_FAIL
            yield rule.problem(f'{name} cannot send to {channel} of LITEFS["ALERTS"]: {error}.', name)
        yield from disk_problems(name, status.free_space, status.wanted_space)
        for saved in status.unreplicated:
            pages = f"Their changed pages: DATA_PATH/{unreplicated.DIRECTORY}/{saved.database}"
            where = f"Copy of the database with them: {saved.copy}" if saved.copy else pages
            why = " These transactions were not acknowledged, unless you have since used --accept-data-loss."
            yield Rule.UNREPLICATED.problem(
                f"Unreplicated: {saved}. {name} lost the primary role before it had sent them."
                f"{why if settings.synchronous_mode else ''} {where}.",
                name,
            )


def _server_problems(facts: Facts) -> Iterator[Problem]:
    for name in facts.answering:
        if any(problem.rule in _WITHOUT_SERVER for problem in facts.supervisor(name).problems):
            continue
        seen = {by: fault for by, status in facts.supervisors.items() if (fault := status.failing_servers.get(name))}
        if facts.supervisor(name).held:
            yield Rule.SERVER_HELD.problem(f"{name}: a deploy holds the requests.", name)
        elif name in overloaded_nodes(facts):
            continue  # its server is running, and a restart would not help
        elif name in seen:
            yield Rule.SERVER_DOWN.problem(f"The server of {name} {seen[name]}.", name)
        elif seen:
            message = f"Seen from {' and '.join(seen)}, the server of {name} {next(iter(seen.values()))}."
            yield Rule.SERVER_UNREACHABLE.problem(message, name)


def _clock_problems(facts: Facts) -> Iterator[Problem]:
    """Compare each clock with one that most others agree with."""
    clocks = {**facts.clocks, facts.settings.cluster.this_name: (0.0, 0.0)}

    def lead(name: str, other: str) -> float:
        """Return the seconds that a clock is surely ahead of another one, or behind it; 0 if they agree."""
        seconds = max(clocks[name][0] - clocks[other][1], 0.0) + min(clocks[name][1] - clocks[other][0], 0.0)
        return seconds if abs(seconds) > _CLOCK_TOLERANCE else 0.0

    right = min(sorted(clocks), key=lambda name: sum(bool(lead(name, other)) for other in clocks))
    for name in sorted(clocks):
        if seconds := lead(name, right):
            yield Rule.CLOCK_WRONG.problem(
                f"The clock of {name} is at least {abs(seconds):.0f} s {'ahead of' if seconds > 0 else 'behind'} that "
                f"of {right}. The lag of replicas is wrong by the same amount.",
                name,
            )
