"""Check the running node and cluster, for litefs_check. System checks cover the settings.

Requests to other nodes and reads of DATA_PATH have timeouts, because either may hang.
"""

import json
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from litefs_django.cluster.peers.applications import health_check, https_identity
from litefs_django.cluster.peers.control import supervisor_pid
from litefs_django.cluster.peers.peers import NodeReport
from litefs_django.conf.directories import read_cluster_id
from litefs_django.conf.own_litefs import ONLY_THIS_NODE, is_own_litefs
from litefs_django.conf.settings import LiteFSSettings, endpoint
from litefs_django.conf.validators import redacted
from litefs_django.diagnosis.local_checkup import (
    LocalState,
    check_changed_settings,
    check_mount,
    check_relay_port,
    check_supervisor,
    mount_state,
)
from litefs_django.health.disk import formatted_size
from litefs_django.health.facts import Facts, gather_facts
from litefs_django.health.judge import find_problems
from litefs_django.health.rules import Problem, Rule
from litefs_django.health.status.results import Finding
from litefs_django.ipc.node_file import NodeFile
from litefs_django.supervisor.start.joining import check_joining
from litefs_django.system.errors import OTHER_SUPERVISOR, SupervisorError
from litefs_django.system.mutual_tls import Identity
from litefs_django.system.threads import call_for_each, run_in_thread

_CONNECT_TIMEOUT = 2.0  # seconds
_DISK_TIMEOUT = 10.0  # seconds
_MAX_ANSWER = 10_000  # bytes
# Expected while a node or the whole cluster is down on purpose.
_STOPPED = (Rule.NODE_DOWN, Rule.NO_PRIMARY, Rule.LEASE_UNKNOWN)


def check_up(settings: LiteFSSettings) -> Iterator[Finding]:
    """Yield the state of each part of this node and of the cluster."""
    if is_own_litefs(settings):
        yield from _check_own_litefs(settings)
        return
    if NodeFile(settings.run_path).has_other_format:
        yield Finding("error", "supervisor", OTHER_SUPERVISOR)
        return
    cluster = settings.cluster
    generation = NodeFile(settings.run_path).generation()
    mount = mount_state(settings.mount_path)
    unresponsive_pid = supervisor_pid(settings.run_path) if generation is None else None
    joining = run_in_thread(lambda: _joining_problem(settings))
    facts = gather_facts(settings)
    state = LocalState(generation, mount, unresponsive_pid)
    yield from _check_machine(settings, state)
    if not state.is_running:
        try:
            if problem := joining.result(_DISK_TIMEOUT):
                yield Finding("error", "cluster", problem, "litefs_run does not start this node until this is fixed.")
        except TimeoutError:
            message = f"DATA_PATH {settings.data_path} did not respond within {_DISK_TIMEOUT:g} s."
            yield Finding("error", "disk", message, "Look for errors of this disk in the kernel's log.")
    yield from check_health(facts, state)
    yield from _check_urls(settings, [name for name in facts.answering if name != cluster.this_name])
    if settings.backup is not None and not cluster.this_node.is_witness:
        # This needs packages that only sites with a backup have.
        from litefs_django.diagnosis.backup_checkup import check_backup

        yield from check_backup(settings, _cluster_id(settings.data_path, facts.reports))


def _check_machine(settings: LiteFSSettings, state: LocalState) -> Iterator[Finding]:
    """Check the ports, the supervisor and the mount. Skip what a supervisor that does not respond would explain."""
    is_supervised = state.generation is not None
    is_unresponsive = state.unresponsive_pid is not None
    if settings.cluster.is_listed and not is_unresponsive:
        yield check_relay_port(settings, is_supervised=is_supervised)
    yield check_supervisor(settings, state)
    if is_supervised:
        yield from check_changed_settings(settings)
    if not settings.cluster.this_node.is_witness and not is_unresponsive:
        yield from check_mount(settings, state)


def _check_own_litefs(settings: LiteFSSettings) -> Iterator[Finding]:
    """Check a site's own LiteFS. Unlike in `_as_finding`, each problem that visitors notice is an error."""
    facts = gather_facts(settings)
    problems = find_problems(facts)
    for problem in problems:
        rule = problem.rule
        level = "error" if rule.affects_visitors else rule.level
        yield Finding(level, rule.subject or "mount", problem.message, problem.hint, rule=problem.id)
    (report,) = facts.reports
    if report.info is None:
        return
    yield Finding("ok", "mount", f"LiteFS responds on {settings.mount_path}")
    if Path(report.info.path).resolve() != settings.data_path.resolve():
        message = f'LITEFS["DATA_PATH"] is {str(settings.data_path)!r}, but LiteFS uses {report.info.path!r}.'
        yield Finding("warning", "settings", message, "Set it to data.dir in litefs.yml.")
    primary = None if report.is_primary else settings.cluster.find_primary(report.info.primary)
    if primary is not None and primary.url and facts.forwarding_error == "":
        yield Finding("ok", "forwarding", f"the primary answers at {redacted(primary.url)}")
    if not problems:
        role = f"a replica of {primary.name}" if primary else "the primary"
        yield Finding("ok", "cluster", f"this node is {role}. {ONLY_THIS_NODE}")


def _cluster_id(data_path: Path, reports: Sequence[NodeReport]) -> str | None:
    """Return the id of this node's cluster; None before its first start."""
    with suppress(OSError):
        own = run_in_thread(lambda: read_cluster_id(data_path)).result(_DISK_TIMEOUT)
        if own is not None:
            return own
    return next((report.info.cluster_id for report in reports if report.info and report.info.cluster_id), None)


def _joining_problem(settings: LiteFSSettings) -> str:
    """Return why litefs_run would refuse to start this node beside the others, or ""."""
    try:
        with suppress(OSError):  # only the user that runs litefs_run can read DATA_PATH
            check_joining(settings)
    except SupervisorError as error:
        return str(error)
    return ""


def check_health(facts: Facts, state: LocalState) -> Iterator[Finding]:
    """Yield the problems of the cluster, and a summary for each subject that has none."""
    problems = find_problems(facts)
    this = facts.settings.cluster.this_name
    if not state.is_running and not facts.answering:  # `check_supervisor` has said that this node is down
        problems = [problem for problem in problems if problem.rule not in _STOPPED or problem.node not in ("", this)]
    findings = [_as_finding(problem, facts, state) for problem in problems]
    yield from findings
    subjects = {finding.subject for finding in findings}
    yield from (Finding("ok", subject, text) for subject, text in _summaries(facts) if subject not in subjects)


def _as_finding(problem: Problem, facts: Facts, state: LocalState) -> Finding:
    """Return a problem's line. It is only a warning if it is expected because this node or the cluster is down."""
    rule = problem.rule
    is_here = problem.node == facts.settings.cluster.this_name
    if is_here and rule is Rule.NODE_DOWN:  # the checks of this machine have the cause, and its level
        is_expected = state.mount != "responds"
    elif is_here and rule is Rule.LEASE_UNKNOWN:
        is_expected = bool(facts.own.error)
    else:
        has_primary = any(report.is_primary for report in facts.reports)
        is_expected = rule in _STOPPED and not state.is_running and not has_primary
    # A rule without a subject gets a line that is named after the node.
    if rule.subject:
        subject = rule.subject
        message = problem.message
    else:
        subject = f"{problem.node} (here)" if is_here else problem.node
        message = problem.message.removeprefix(f"{problem.node}: ")
    return Finding("warning" if is_expected else rule.level, subject, message, problem.hint, rule=problem.id)


def _summaries(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yield each subject, and its text for the case that it has no problem."""
    lease = facts.lease
    if lease and not facts.settings.has_fixed_primary:
        text = f"{lease.holder or 'no node'} holds the lease, {lease.leader} is the Raft leader (term {lease.term})."
        yield "lease", text if lease.votes else f"{text} {lease.vote_status}"
        if len(lease.members) > 1 and not lease.refused:
            yield "voters", f"connected to all {len(lease.members)} nodes"
    for report in facts.reports:
        if report.name != facts.settings.cluster.this_name:
            lag = "not connected" if report.lag is None else f"last heard from its primary {report.lag:.1f} s ago"
            yield report.name, "primary" if report.is_primary else f"replica, {lag}"
    if facts.answering:
        yield "cluster", "the nodes that answer are in sync"
    if bounds := [abs(bound) for offset in facts.clocks.values() for bound in offset]:
        yield "clocks", f"differ by at most {max(bounds):.1f} s (LiteFS reports whole seconds)"
    if facts.own.free_space is not None:
        yield "disk", f"{formatted_size(facts.own.free_space)} free for DATA_PATH {facts.settings.data_path}"


def _check_urls(settings: LiteFSSettings, running: Sequence[str]) -> Iterator[Finding]:
    """Connect to the application server of each running node, and ask it for the node's name."""
    if settings.forwarding != "forward" or settings.cluster.this_node.is_witness:
        return
    urls = {node.name: node.url for node in settings.cluster.nodes if node.url and node.name in running}
    errors = call_for_each(urls, lambda name: _find_connection_error(urls[name]), _CONNECT_TIMEOUT)
    reached = []
    for name, url in urls.items():
        problem = errors.get(name, f"no answer within {_CONNECT_TIMEOUT:g} s")
        if problem is None:
            reached.append(name)
        else:
            message = (
                f'LITEFS["NODES"]["{name}"]["URL"]: cannot connect to {redacted(url)} ({problem}). '
                "Requests cannot be forwarded to this node."
            )
            hint = "Check that the application server is running there and that this machine can reach it."
            yield Finding("warning", "forwarding", message, hint)
    identity = https_identity(settings)
    findings = call_for_each(reached, lambda name: _check_server(name, urls[name], identity), _CONNECT_TIMEOUT)
    yield from filter(None, findings.values())


def _find_connection_error(url: str) -> str | None:
    try:
        socket.create_connection(endpoint(url), _CONNECT_TIMEOUT).close()
    except OSError as error:
        return error.strerror or str(error)
    return None


def _check_server(name: str, url: str, identity: Identity | None) -> Finding | None:
    """Return a finding if the server at a node's URL has no health check, or is another node's."""
    try:
        with health_check(url, "liveness", _CONNECT_TIMEOUT, identity) as response:
            found = None if response.status == 404 else str(json.loads(response.read(_MAX_ANSWER))["node"])
    except OSError, HTTPException, ValueError, LookupError, TypeError:
        # Such an answer shows neither which node this is, nor that the middleware is missing.
        return None
    if not found:
        message = (
            f"The server at {redacted(url)} does not use LiteFSMiddleware. If MIDDLEWARE contains it, the "
            "server has other settings than this command, and maybe another database."
        )
        hint = "Look for DJANGO_SETTINGS_MODULE in the server's configuration."
        return Finding("warning", "forwarding", message, hint)
    if found != name:
        message = f'LITEFS["NODES"]["{name}"]["URL"]: {redacted(url)} is the URL of {found}.'
        return Finding("error", "forwarding", message, 'Correct the "URL" of both nodes, on all machines.')
    return None
