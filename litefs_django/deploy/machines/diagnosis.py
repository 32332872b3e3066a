"""The problems of a site in its owner's words, each with the command that mends it.

A node sees only that another one is silent. This computer also knows whether that machine is off, stopped or outdated.
"""

from dataclasses import replace

from litefs_django.data.moments import format_moment
from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.failures import read_failure
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.preflight import check_owner
from litefs_django.deploy.packing.release import Release
from litefs_django.health.deploy_commands import how_to_replace
from litefs_django.health.rules import SYMPTOMS, Problem, Rule, join_by_cause

# A machine's own problem replaces these reports about it.
_REPLACED = (*SYMPTOMS, Rule.NODE_DOWN, Rule.LEASE_UNKNOWN, Rule.VOTER_REFUSED, Rule.RELEASE_OUTDATED)
# These end when the machines are back.
_CONSEQUENCES = (Rule.NO_PRIMARY, Rule.NO_MAJORITY, Rule.NO_STANDBY, Rule.WRITES_REFUSED)

_RESTART = "Run `litefs_deploy restart {node}`."
_DEPLOY = "Run `litefs_deploy`."
_OPEN_PORTS = f"Open the TCP ports {layout.NODE_PORTS[0]} to {layout.NODE_PORTS[-1]} between the machines."
_RECONNECT = f"{_OPEN_PORTS} If they are open, run `litefs_deploy restart {{node}}`."
# A message and a fix, for the rules whose own ones need a knowledge of Raft or LiteFS.
_PLAIN_WORDS = {
    Rule.NO_MAJORITY: ("Too few machines are connected to choose a primary, so the site cannot save.", _OPEN_PORTS),
    Rule.VOTER_UNREACHABLE: ("{node} is not connected to all other machines.", _RECONNECT),
    Rule.LEASE_UNKNOWN: ("{node}: the process that chooses the primary does not answer.", _RESTART),
    Rule.SUPERVISOR_DOWN: ("{node}: the process that supervises the site does not answer.", _RESTART),
    Rule.NOT_MEMBER: ("{node} has not joined the other machines, so it cannot replace the primary.", _DEPLOY),
    Rule.REPLICA_DIFFERS: ("{node} has other data than the primary.", "Run `litefs_deploy resync {node}`."),
    Rule.RELEASE_OUTDATED: (
        "{node} has missed a deploy, and passes its visitors on.",
        "Start a machine that has the newest release. Then run `litefs_deploy restart {node}`.",
    ),
}


def find_problems(cluster: Cluster, release: Release) -> list[Problem]:
    """Return the problems in the last facts and status. `release` is the deployed one."""
    own = {}
    for machine in sorted((*cluster.machines, *cluster.absent), key=lambda machine: machine.name):
        if problem := _find_own_problem(cluster, machine, release):
            own[machine.name] = problem
    problems = list(own.values())
    for reported in cluster.problems:
        if reported.node in own and reported.rule in _REPLACED:
            continue
        if reported.rule is Rule.NO_DATABASE and cluster.primary and cluster.primary.name in own:
            continue  # the primary creates it once it has started
        problem = _in_plain_words(reported)
        if own and problem.rule in _CONSEQUENCES:
            problem = replace(problem, hint=f"Bring back {', '.join(own)}, as described above.")
        problems.append(problem)
    if unfinished := cluster.unfinished:
        problems.append(unfinished)
    return join_by_cause(problems)


def _in_plain_words(problem: Problem) -> Problem:
    if problem.rule not in _PLAIN_WORDS:
        return problem
    message, fix = _PLAIN_WORDS[problem.rule]
    return replace(problem, message=message.format(node=problem.node), hint=fix.format(node=problem.node))


def _find_own_problem(cluster: Cluster, machine: Machine, release: Release) -> Problem | None:
    """Return the first reason why this machine does not take part in the site."""
    name = machine.name
    if machine.facts.os and not machine.facts.current:
        return Rule.NODE_DOWN.problem(f"{name} is a new machine.", name, _how_to_set_up(cluster, name, release))
    if machine in cluster.absent:
        return _describe_absent(cluster, machine)
    if problem := _find_failure(cluster, machine):
        return problem
    # The machines differ on purpose during a command, and the end of an interrupted one reaches them all.
    if not cluster.unfinished and not cluster.is_locked_by_other:
        try:
            check_owner(cluster, machine)
        except DeployError as error:
            fix = f"After a reinstallation, run `litefs_deploy replace {name}`."
            return Rule.NODE_DOWN.problem(str(error), name, fix)
        if cluster.is_outdated(machine):
            fix = _how_to_restart(cluster).format(node=name)
            return Rule.RELEASE_OUTDATED.problem(f"{name} has missed a deploy or another command.", name, fix)
    return None if cluster.answers(name) else _describe_silent(cluster, machine)


def _find_failure(cluster: Cluster, machine: Machine) -> Problem | None:
    """Return the problem of a node that has failed, and has not come as far as its server since.

    Such a node restarts again and again, so it may answer for a moment.
    """
    name = machine.name
    has_started = cluster.answers(name) and (machine.is_witness or bool(machine.facts.server_state))
    if has_started or machine.facts.service == "inactive":  # the owner has stopped it
        return None
    failure = read_failure(machine)
    if failure is None:
        return None
    message = f"The site has failed on {name} at {format_moment(failure.time)}:\n{failure.reason}"
    return Rule.NODE_DOWN.problem(message, name, f"Correct that, and deploy. `litefs_deploy logs {name}` has the log.")


def _how_to_restart(cluster: Cluster) -> str:
    """Return the fix, with a place for the node. Only a deploy runs while a machine is too old."""
    return _DEPLOY if any(machine.facts.is_too_old for machine in cluster.machines) else _RESTART


def _how_to_set_up(cluster: Cluster, name: str, release: Release) -> str:
    if cluster.unfinished:
        return "Finish the command below."
    if name not in release.nodes or any(machine.facts.is_too_old for machine in cluster.machines):
        return _DEPLOY
    if _needs_lost_machines(cluster):
        return "If the old machines are lost for good, run `litefs_deploy abandon-lost`."
    return f"Run `litefs_deploy replace {name}`."


def _describe_absent(cluster: Cluster, machine: Machine) -> Problem:
    name = machine.name
    error = cluster.absent[machine]
    if cluster.answers(name):
        return Problem(f"{error}\n  The site still runs there. Repair its SSH access, which each deploy needs.")
    if _needs_lost_machines(cluster):
        if_lost = "If the machines are lost for good, run `litefs_deploy abandon-lost`."
    else:
        if_lost = how_to_replace(name)
    return Rule.NODE_DOWN.problem(f"{str(error).rstrip('.')}.", name, f"Turn {name} on at your provider. {if_lost}")


def _needs_lost_machines(cluster: Cluster) -> bool:
    """Return True if the remaining machines cannot choose a primary, which `replace` needs."""
    if cluster.primary is not None:
        return False
    remaining = [machine for machine in cluster.machines if machine.facts.generation]
    return not cluster.has_majority(remaining) or any(problem.rule is Rule.NO_CANDIDATE for problem in cluster.problems)


def _describe_silent(cluster: Cluster, machine: Machine) -> Problem:
    """Return the problem of a machine that is on, and whose node does not answer."""
    if machine.facts.is_off:
        message = "The site is uninstalled on {node}."
        fix = "Run `litefs_deploy` to bring it back, or `litefs_deploy uninstall` to take it off all machines."
    elif machine.facts.service in ("inactive", "failed"):
        message = "The site is stopped on {node}."
        fix = _how_to_restart(cluster)
    elif machine.facts.service != "active":
        message = "The site is starting or stopping on {node}."
        fix = "If this lasts, `litefs_deploy logs {node}` shows why it fails. Correct that, and deploy."
    elif cluster.status.has_lost(machine.name):
        message = "{node} is on, but the other machines cannot reach it."
        fix = _RECONNECT
    else:
        message = "{node} is on, but its copy of the database does not answer."
        fix = _how_to_restart(cluster)
    return Rule.NODE_DOWN.problem(message.format(node=machine.name), machine.name, fix.format(node=machine.name))
