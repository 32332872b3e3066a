"""Finds all problems of a cluster in a snapshot. Pure: it asks no node, and reads no file."""

from collections.abc import Iterator
from dataclasses import replace

from litefs_django.cluster.replication import unreplicated
from litefs_django.health.backup import backup_problems, backup_reports
from litefs_django.health.deploy_commands import LOGS, with_command
from litefs_django.health.disk import disk_problems
from litefs_django.health.facts import Facts
from litefs_django.health.in_sync import in_sync_problems
from litefs_django.health.own_node import own_litefs_problems
from litefs_django.health.replication import replication_problems
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.supervisor_status import HEARTBEAT_CHANNEL
from litefs_django.ipc.overload import add_up

_CLOCK_TOLERANCE = 1.0  # seconds; LiteFS reports no fractions
_WITHOUT_SERVER = (Rule.CADDY_DOWN, Rule.RELEASE_OUTDATED)  # these explain why a server does not answer
_MIN_REFUSED = 10  # requests in a minute, on all nodes together
_LISTED_VIEWS = 3
_MIN_SHARE = 0.01  # of the time, for a view to be listed
_HANGING_FIX = (
    "The log has the stacks of the views that hang. Give a timeout to the call in which they wait, and check the "
    "service behind it."
)


def find_problems(facts: Facts) -> list[Problem]:
    """Return what is wrong. Commands, the admin page, the metrics and the alerts all show this list."""
    if facts.is_own_litefs:
        return [*own_litefs_problems(facts), *_node_problems(facts)]
    problems = list(replication_problems(facts))
    problems += _lease_problems(facts)
    problems += _voter_problems(facts)
    problems += in_sync_problems(facts)
    problems += _node_problems(facts)
    problems += _server_problems(facts)
    problems += _load_problems(facts)
    problems += _clock_problems(facts)
    problems += backup_problems(backup_reports(facts))
    return problems


def _lease_problems(facts: Facts) -> Iterator[Problem]:
    for name, status in facts.supervisors.items():
        if status.lease is None and (status is facts.own or not status.error):
            reason = status.error or f"The lease process of {name} does not answer."
            yield Rule.LEASE_UNKNOWN.problem(f"The lease is unknown: {reason}", name)
    # A fixed primary needs no majority.
    lease = None if facts.settings.has_fixed_primary else facts.lease
    if lease and lease.leader is None:
        message = f"No Raft leader (term {lease.term}), so no node can be primary. {lease.vote_status}"
        yield Rule.NO_MAJORITY.problem(message)
    elif lease and lease.members:
        connected = set(lease.members).intersection(lease.reachable)
        if len(connected) <= len(lease.members) / 2:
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
    if not lease.members or facts.settings.has_fixed_primary:
        # A new cluster has no members yet, and the replicas of a fixed primary never vote.
        return
    views = {name: status.lease for name, status in facts.supervisors.items() if status.lease}
    for name in lease.members:
        if name in lease.refused:
            continue
        cut_off = [other for other, view in views.items() if other in lease.members and name not in view.reachable]
        if cut_off:
            where = f" from {' and '.join(cut_off)}" if len(cut_off) < len(views) else ""
            yield Rule.VOTER_UNREACHABLE.problem(f"The lease process of {name} is unreachable{where}.", name)
    for node in facts.settings.cluster.nodes:
        if node.name not in lease.members and (node.priority or node.is_witness):
            message = f"{node.name} is not a member: it does not vote and cannot become the primary."
            yield Rule.NOT_MEMBER.problem(message, node.name)


def _node_problems(facts: Facts) -> Iterator[Problem]:
    running = set(facts.answering)
    if facts.lease:
        running.update(facts.lease.reachable)
    for name, status in facts.supervisors.items():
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
            yield _as_unreplicated_problem(name, saved)


def _as_unreplicated_problem(name: str, saved: unreplicated.UnreplicatedTransactions) -> Problem:
    message = f"Unreplicated: {saved}. {name} lost the primary role before it had sent them."
    message += " These commits may have been acknowledged."
    if saved.copy:
        message += f" Copy of the database with them: {saved.copy}."
    else:
        message += f" Their changed pages: DATA_PATH/{unreplicated.DIRECTORY}/{saved.database}."
    return Rule.UNREPLICATED.problem(message, name)


def _server_problems(facts: Facts) -> Iterator[Problem]:
    for name in facts.answering:
        if any(problem.rule in _WITHOUT_SERVER for problem in facts.supervisor(name).problems):
            continue
        faults = {}  # by the node that has observed them
        for observer, status in facts.supervisors.items():
            if fault := status.failing_servers.get(name):
                faults[observer] = fault
        if facts.supervisor(name).held:
            yield Rule.SERVER_HELD.problem(f"{name}: a deploy holds the requests.", name)
        elif name in _overloaded_nodes(facts):
            # An overloaded server is not down, and a restart would not help.
            continue
        elif name in faults:
            yield Rule.SERVER_DOWN.problem(f"The server of {name} {faults[name]}.", name)
        elif faults:
            first_fault = next(iter(faults.values()))
            message = f"Seen from {' and '.join(faults)}, the server of {name} {first_fault}."
            yield Rule.SERVER_UNREACHABLE.problem(message, name)


def _clock_problems(facts: Facts) -> Iterator[Problem]:
    """Compare each clock with one that most others agree with."""
    clocks = {**facts.clocks, facts.settings.cluster.this_name: (0.0, 0.0)}

    def lead(name: str, other: str) -> float:
        """Return the seconds that a clock is surely ahead of another one, or behind it; 0 if they agree."""
        earliest, latest = clocks[name]
        other_earliest, other_latest = clocks[other]
        ahead = max(earliest - other_latest, 0.0)
        behind = max(other_earliest - latest, 0.0)
        seconds = ahead - behind
        return seconds if abs(seconds) > _CLOCK_TOLERANCE else 0.0

    def count_disagreements(name: str) -> int:
        return len([other for other in clocks if lead(name, other)])

    reference = min(sorted(clocks), key=count_disagreements)
    for name in sorted(clocks):
        if seconds := lead(name, reference):
            direction = "ahead of" if seconds > 0 else "behind"
            yield Rule.CLOCK_WRONG.problem(
                f"The clock of {name} is at least {abs(seconds):.0f} s {direction} that of {reference}. "
                "The lag of replicas is wrong by the same amount.",
                name,
            )


def _overloaded_nodes(facts: Facts) -> list[str]:
    """Return the nodes that refuse requests. A few refusals count only if views hang."""
    refusing = {name: status.overload for name, status in facts.supervisors.items() if status.overload.refused}
    total = add_up(refusing.values())
    return sorted(refusing) if total.refused >= _MIN_REFUSED or total.hanging else []


def _load_problems(facts: Facts) -> Iterator[Problem]:
    """Yield one problem for all servers that refuse requests, because a crowd hits all nodes."""
    names = _overloaded_nodes(facts)
    if not names:
        return
    total = add_up(facts.supervisor(name).overload for name in names)
    requests = "1 request" if total.refused == 1 else f"{total.refused} requests"
    message = f"The site is overloaded: {', '.join(names)} refused {requests} in the last minute."
    if total.hanging:
        views = [f"{view} ({count})" for view, count in total.hanging.items()]
        message += f" Requests hang for more than 30 s in: {', '.join(views[:_LISTED_VIEWS])}."
    if all_seconds := sum(total.seconds_by_view.values()):
        shares = {view: seconds / all_seconds for view, seconds in total.seconds_by_view.items()}
        views = [f"{view} ({share:.0%})" for view, share in shares.items() if share >= _MIN_SHARE]
        message += f" Views that took the time: {', '.join(views[:_LISTED_VIEWS])}."
    yield Rule.OVERLOADED.problem(message, fix=with_command(_HANGING_FIX, LOGS) if total.hanging else "")
