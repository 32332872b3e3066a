"""The end of a deploy and of a rollback: opens the site to visitors, and reports whether it works."""

from __future__ import annotations

import time

from litefs_django._litefs.health.rules import Rule
from litefs_django._litefs.system.threads import run_in_thread
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy.console import Console
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import health
from litefs_django.deploy.machines.certificates import open_to_visitors
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.dns_status import wait_for_records
from litefs_django.deploy.machines.machine import names
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.rollout import written_files
from litefs_django.deploy.rollout.dns_setup import DnsSetup

_SETTLE_TIME = 10.0  # seconds
_PAGE_PATIENCE = 5.0  # Caddy or a balancer may not have noticed yet that a server is ready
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
        cluster.mark_as_done()
        is_new = dns is not None and dns.has_new_domains
        time.sleep(max(0.0, earliest_visit - time.monotonic()))
        visit = run_in_thread(lambda: health.visit_site(cluster, release, _PAGE_PATIENCE, has_new_records=is_new))
        settle(cluster)
        workers = health.worker_problems(cluster, release)
        flaws, warnings = visit.result()
    _report(cluster, console, release, [*flaws, *workers], warnings)


def _report(cluster: Cluster, console: Console, release: Release, flaws: list[str], warnings: list[str]) -> None:
    """Print these findings with those of the last status. An overload is only a warning."""
    overload = [problem.with_fix for problem in cluster.problems if problem.rule is Rule.OVERLOADED]
    for warning in (*warnings, *overload):
        console.warn_once(warning)
    console.note(f"https://{release.domain}/ runs release {release.id} on {names(cluster.data_nodes)}.")
    if problems := cluster.list_problems(*map(str, cluster.absent.values()), *flaws, without=Rule.OVERLOADED):
        console.note(f"Not healthy:\n{problems}")
        previous = {machine.facts.previous for machine in cluster.machines}
        has_previous = any(id and not cluster.is_too_old(id) for id in previous)
        way_back = " To go back, use `litefs_deploy rollback`." if has_previous else ""
        raise DeployError(
            f"Release {release.id} is deployed nevertheless. `litefs_deploy logs` shows errors, and "
            f"`litefs_deploy status` checks again.{way_back}"
        )
    console.note("Healthy, except for the overload." if overload else "Healthy.")


def settle(cluster: Cluster) -> None:
    """Give the problems that follow a switch or a restart some time to end."""

    def poll() -> bool:
        if not cluster.poll_health(cluster.machines):
            return False
        # With an absent machine, problems remain in any case.
        return bool(cluster.absent) or all(problem.rule in _LASTING for problem in cluster.problems)

    wait_for(poll, _SETTLE_TIME)
