"""Checks what litefs_status cannot see: the site from outside, files that only some machines have, and new workers."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict
from itertools import chain
from typing import Any, NamedTuple

from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.common.visit import Findings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import dns_status
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.domains import compare_records
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_side import PublicSide, public_address
from litefs_django.deploy.on_machine.site_files.unshared import Unshared
from litefs_django.deploy.packing.release import Release
from litefs_django.health.rules import Rule
from litefs_django.system.json_records import from_json
from litefs_django.system.waiting import wait_for

_MAX_LINES = 10


class Report(NamedTuple):
    problems: list[str]
    warnings: list[str]
    wrong_records: Sequence[str] = ()  # only the owner can remove them


def is_caddy_running(machine: Machine) -> bool:
    return machine.call("systemctl", "is-active", "caddy", may_fail=True).strip() in (b"active", b"reloading")


def visit_site(
    cluster: Cluster,
    release: Release,
    timeout: float = 0.0,
    *,
    has_new_records: bool = False,
    hanging: Collection[Machine] = (),
) -> Report:
    """Visit each machine that is not `hanging`, and check DNS. A page that is down gets `timeout` seconds."""
    machines = [machine for machine in cluster.data_nodes if machine not in hanging]
    visits = cluster.each(lambda machine: _visit_machine(cluster, machine, release, timeout), machines)
    places = {machine.name: found for machine, found in visits.items()}
    states = dns_status.read_states(cluster) if cluster.deploy.dns else []
    if cluster.deploy.balancer:
        through_dns = PublicSide((cluster.data_nodes or cluster.machines)[0], None)
        places["the balancer"] = _visit(through_dns, release, timeout, may_be_closed=False)
    records = compare_records(cluster, domains_of(release), states)
    if has_new_records:  # this computer's resolver may have the old ones in its cache
        unseen = [f"This computer does not see the new records of {domain} yet." for domain in records.lost]
        places["DNS"] = Findings(warnings=unseen)
    else:
        fault = "has no record" if cluster.deploy.balancer else "points to no machine that answers"
        lost = {name: f"{name} {fault}. Correct its records." for name in records.lost}
        places["DNS"] = Findings(lost, records.warnings)
    if cluster.deploy.dns:
        places[f"DNS at {cluster.deploy.dns}"] = dns_status.check_records(cluster, states)
    problems = _merge({name: found.flaws.values() for name, found in places.items()})
    warnings = _merge({name: found.warnings for name, found in places.items()})
    unshared = _check_unshared(cluster, machines)  # now, because the visits may have made the site write
    return Report([*problems, *unshared.flaws.values()], [*warnings, *unshared.warnings], records.wrong)


def _visit_machine(cluster: Cluster, machine: Machine, release: Release, timeout: float) -> Findings:
    side = PublicSide(machine, public_address(machine, release.domain))
    # A machine behind a balancer need not accept other visitors.
    found = _visit(side, release, timeout, may_be_closed=cluster.deploy.balancer)
    if not side.is_reached and not is_caddy_running(machine):
        # As in litefs_status, which lacks this problem if the node is down.
        return Findings({"caddy": Rule.CADDY_DOWN.problem("Caddy is not running.", machine.name).with_fix})
    return found


def _visit(side: PublicSide, release: Release, timeout: float, *, may_be_closed: bool) -> Findings:
    found = Findings()

    def try_once() -> bool:
        nonlocal found
        found = side.visit(domains_of(release), release.check_path)
        if found.is_down and may_be_closed and not side.is_reached:
            found = Findings(warnings=["Not reachable directly, so the site was checked through its domain."])
        return not found.is_down

    wait_for(try_once, timeout, pause=1)
    return found


def _check_unshared(cluster: Cluster, machines: Sequence[Machine]) -> Findings:
    """Find the files that the site has written below STATIC_ROOT.

    A static file that only some machines have is a flaw: the others answer its URL with a 404.
    """
    found = Findings()
    if len(cluster.deploy.data_nodes) > 1:
        answers = cluster.each(lambda machine: machine.ask("unshared_files"), machines, may_die=True)
        lists = [json.loads(text) for text in answers.values() if text]
        for unshared in read_unshared(lists):
            text = unshared.describe(layout.SETTINGS_FILE)
            if not all(asdict(unshared) in entries for entries in lists):
                found.flaws[unshared.directory] = text
            else:
                found.warnings.append(text)
    return found


def read_unshared(lists: Iterable[Iterable[Mapping[str, Any]]]) -> list[Unshared]:
    """Return the first few directories in the machines' lists."""
    found = {entry["directory"]: from_json(Unshared, entry) for entry in chain.from_iterable(lists)}
    return list(found.values())[:_MAX_LINES]


def refuse_new_flaws(cluster: Cluster, release: Release, flaws: Mapping[str, str]) -> None:
    """Raise DeployError if the trial has found flaws that visitors do not see yet."""
    if not flaws or cluster.newest is None or cluster.primary is None:
        return
    address = None if cluster.deploy.balancer else public_address(cluster.primary, release.domain)
    running = PublicSide(cluster.primary, address).visit(domains_of(release), release.check_path)
    new = [text for key, text in flaws.items() if key not in running.flaws | running.refusals]
    if new and not running.is_down:
        listed = "\n- ".join(_shorten(new))
        raise DeployError(
            f"Release {release.id} would fail for visitors:\n- {listed}\n\n"
            "The trial has failed. No machine was switched."
        )


def worker_problems(cluster: Cluster, release: Release) -> list[str]:
    """Wait until the workers have run for some seconds, or fail. Return what the cluster's status lacks."""
    if not release.workers or any(problem.rule is Rule.WORKER_EXITS for problem in cluster.problems):
        return []
    primary = cluster.primary
    if primary is None:
        return ["The workers were not checked, because no primary answers."]
    if primary.facts.is_too_old:
        return ["The workers were not checked, because their litefs_django is too old. A deploy upgrades it."]
    faults = json.loads(primary.ask("check_workers", primary.facts.current))
    return [Rule.WORKER_EXITS.problem(f"{primary.name}: {fault}", fix=worker_check.FIX).with_fix for fault in faults]


def domains_of(release: Release) -> list[str]:
    return [release.domain, *release.other_domains]


def _merge(texts: Mapping[str, Iterable[str]]) -> list[str]:
    """Return each text once, after the names of the places that have it."""
    places: dict[str, list[str]] = {}
    for name, found in texts.items():
        for text in dict.fromkeys(found):
            places.setdefault(text, []).append(name)
    return _shorten([f"{', '.join(names)}: {text}" for text, names in places.items()])


def _shorten(lines: list[str]) -> list[str]:
    return lines if len(lines) <= _MAX_LINES else [*lines[:_MAX_LINES], f"And {len(lines) - _MAX_LINES} more."]
