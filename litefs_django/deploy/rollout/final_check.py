"""The end of a deploy and of a rollback: opens the site to visitors, and reports whether it works."""

import time

from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.certificates import open_to_visitors
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.diagnosis import find_problems
from litefs_django.deploy.machines.dns_status import wait_for_records
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.neighbours import describe_lost_nodes
from litefs_django.deploy.machines.verdict import describe_release, find_omissions, print_verdict
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import written_files
from litefs_django.deploy.rollout.dns_setup import DnsSetup
from litefs_django.deploy.rollout.installing import read_stored
from litefs_django.health.rules import Rule
from litefs_django.system.threads import run_in_thread
from litefs_django.system.waiting import wait_for

_SETTLE_TIME = 10.0  # seconds
_PAGE_TIMEOUT = 5.0  # Caddy or a balancer may not have noticed yet that a server is ready
_OLD_CONNECTIONS = 0.75  # a stopping server still answers on Caddy's idle connections; see `keepalive` in the Caddyfile
# Waiting does not end these problems.
_LASTING = {
    Rule.ALERTS_FAIL,
    Rule.BACKUP_UNTESTED,
    Rule.DISK_LOW,
    Rule.DNS_FAILS,
    Rule.HEARTBEAT_FAILS,
    Rule.OVERLOADED,
    Rule.SCHEDULE_FAILED,
    Rule.TASK_INTERRUPTED,
    Rule.THREAD_DIED,
    Rule.UNREPLICATED,
    Rule.WORKER_EXITS,
}


def finish(cluster: Cluster, console: Console, release: Release, dns: DnsSetup | None = None) -> None:
    """Open the site to visitors, mark the operation as done, and raise DeployError unless the site is healthy."""
    earliest_visit = time.monotonic() + _OLD_CONNECTIONS
    subjects = "HTTPS, DNS" if cluster.deploy.dns else "HTTPS"
    with console.step(f"Checking {subjects} and the cluster"):
        open_to_visitors(cluster, release.id, health.domains_of(release))
        if cluster.deploy.dns:
            wait_for_records(cluster, dns.changed_addresses if dns else ())
        # The visit must not find static files in a release that is about to be removed.
        written_files.clean(cluster, console)
        # The verdict prints these, after the last write to the machines.
        for _, warning in find_omissions(cluster, release):
            console.repetitions.remember(warning)
        cluster.mark_as_done()
        is_new = dns is not None and dns.has_new_domains
        time.sleep(max(0.0, earliest_visit - time.monotonic()))
        visit = run_in_thread(lambda: health.visit_site(cluster, release, _PAGE_TIMEOUT, has_new_records=is_new))
        stored = run_in_thread(lambda: _as_stored(cluster, release))
        settle(cluster)
        workers = health.worker_problems(cluster, release)
        report = visit.result()
    _report(cluster, console, stored.result(), report, workers)


def _as_stored(cluster: Cluster, release: Release) -> Release:
    """Return the machines' manifest: a release that was installed before keeps its date."""
    try:
        return read_stored(cluster, release.id)
    except DeployError:  # the report names a machine that has just died
        return release


def _report(cluster: Cluster, console: Console, release: Release, report: health.Report, workers: list[str]) -> None:
    """Print these findings with those of the last status. An overload and a wrong record are only warnings."""
    found = []
    if cluster.problems or cluster.absent:
        cluster.each(Machine.read_facts, may_die=True)  # the nodes may have started since
        found = find_problems(cluster, release)
    overload = [problem.with_fix for problem in found if problem.rule is Rule.OVERLOADED]
    problems = [problem.with_fix for problem in found if problem.rule is not Rule.OVERLOADED]
    problems += [*report.problems, *workers]
    for warning in (*report.warnings, *report.wrong_records, *overload):
        console.warn_once(warning)
    for warning in describe_lost_nodes(cluster):
        console.warn_once(warning)
    console.note(f"https://{release.domain}/ runs {describe_release(cluster, release)} on {names(cluster.data_nodes)}.")
    exceptions = {"the overload": overload, "the DNS records": report.wrong_records}
    print_verdict(cluster, console, release, problems, [name for name, texts in exceptions.items() if texts])
    if problems:
        previous = {machine.facts.previous for machine in cluster.machines}
        has_previous = any(id and not cluster.is_too_old(id) for id in previous)
        way_back = " To go back, use `litefs_deploy rollback`." if has_previous else ""
        raise DeployError(
            f"Release {release.id} is deployed nevertheless. `litefs_deploy logs` shows errors, and "
            f"`litefs_deploy status` checks again.{way_back}"
        )


def settle(cluster: Cluster) -> None:
    """Give the problems that follow a switch or a restart some time to end."""

    def poll() -> bool:
        if not cluster.poll_health(cluster.machines):
            return False
        # With an absent machine, problems remain in any case.
        return bool(cluster.absent) or all(problem.rule in _LASTING for problem in cluster.problems)

    wait_for(poll, _SETTLE_TIME)
