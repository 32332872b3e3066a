"""The evidence for "Healthy." that litefs_status lacks: the site as visitors see it, and its workers."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from itertools import chain
from typing import Any

from litefs_django._litefs.health.rules import Rule
from litefs_django._litefs.system.json_records import from_json
from litefs_django._litefs.system.waiting import wait_for
from litefs_django.deploy import layout
from litefs_django.deploy.as_root import worker_check
from litefs_django.deploy.common.visit import Findings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import dns_status
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_side import PublicSide, addresses_of, addresses_of_machines, public_address
from litefs_django.deploy.on_machine.site_files.unshared import Unshared
from litefs_django.deploy.packing.release import Release
from litefs_django.deploy.records.files import State

_MAX_LINES = 10


def is_caddy_running(machine: Machine) -> bool:
    return machine.call("systemctl", "is-active", "caddy", may_fail=True).strip() in (b"active", b"reloading")


def visit_site(
    cluster: Cluster, release: Release, patience: float = 0.0, *, has_new_records: bool = False
) -> tuple[list[str], list[str]]:
    """Return the problems and the warnings. A page that is down is requested again for `patience` seconds."""
    has_balancer = cluster.deploy.balancer

    def visit(side: PublicSide, *, may_be_closed: bool) -> Findings:
        found = Findings()

        def is_up() -> bool:
            nonlocal found
            found = side.visit(_domains(release), release.check_path)
            if found.is_down and may_be_closed and not side.is_reached:
                found = Findings(warnings=["Not reachable directly, so the site was checked through its domain."])
            return not found.is_down

        wait_for(is_up, patience, pause=1)
        return found

    def visit_machine(machine: Machine) -> Findings:
        side = PublicSide(machine, public_address(machine, release.domain))
        found = visit(side, may_be_closed=has_balancer)
        if not side.is_reached and not is_caddy_running(machine):
            # As in litefs_status, which lacks this problem if the node is down.
            return Findings({"caddy": Rule.CADDY_DOWN.problem("Caddy is not running.", machine.name).with_fix})
        return found

    places = {machine.name: found for machine, found in cluster.each(visit_machine, cluster.data_nodes).items()}
    states = dns_status.read_states(cluster) if cluster.deploy.dns else []
    if has_balancer:
        through_dns = PublicSide((cluster.data_nodes or cluster.machines)[0], None)
        places["the balancer"] = visit(through_dns, may_be_closed=False)
    elif has_new_records:  # this computer's resolver may have the old ones in its cache
        lost = _check_records(cluster, release, states).flaws
        places["DNS"] = Findings(warnings=[f"This computer does not see the new records of {it} yet." for it in lost])
    else:
        places["DNS"] = _check_records(cluster, release, states)
    if cluster.deploy.dns:
        places[cluster.deploy.dns] = dns_status.check_records(cluster, states)
    problems = _merge({name: found.flaws.values() for name, found in places.items()})
    warnings = _merge({name: found.warnings for name, found in places.items()})
    unshared = _check_unshared(cluster)  # now, because the visits may have made the site write
    return [*problems, *unshared.flaws.values()], [*warnings, *unshared.warnings]


def _check_unshared(cluster: Cluster) -> Findings:
    """A static file that only some machines have is a flaw: the others answer its URL with a 404."""
    found = Findings()
    if len(cluster.deploy.data_nodes) > 1:
        answers = cluster.each(lambda machine: machine.ask("unshared_files"), cluster.data_nodes, may_die=True)
        lists = [json.loads(text) for text in answers.values() if text]
        for unshared in read_unshared(lists):
            text = unshared.describe(layout.SETTINGS_FILE)
            if unshared.is_static and not all(asdict(unshared) in each for each in lists):
                found.flaws[unshared.directory] = text
            else:
                found.warnings.append(text)
    return found


def read_unshared(lists: Iterable[Iterable[Mapping[str, Any]]]) -> list[Unshared]:
    """Return the first few directories in the machines' lists, static ones first."""
    found = {each["directory"]: from_json(Unshared, each) for each in chain.from_iterable(lists)}
    return sorted(found.values(), key=lambda each: not each.is_static)[:_MAX_LINES]


def _check_records(cluster: Cluster, release: Release, states: Iterable[State]) -> Findings:
    own = addresses_of_machines(cluster.data_nodes).union(*(state.addresses for state in states))
    lost = [domain for domain in _domains(release) if own.isdisjoint(addresses_of(domain))]
    return Findings({each: f"{each} points to no machine that answers. Correct its records." for each in lost})


def refuse_new_flaws(cluster: Cluster, release: Release, flaws: Mapping[str, str]) -> None:
    """Raise DeployError if the trial has found flaws that visitors do not see yet."""
    if not flaws or cluster.newest is None or cluster.primary is None:
        return
    address = None if cluster.deploy.balancer else public_address(cluster.primary, release.domain)
    running = PublicSide(cluster.primary, address).visit(_domains(release), release.check_path)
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


def _domains(release: Release) -> list[str]:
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
