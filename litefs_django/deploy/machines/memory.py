"""Divides a machine's memory among its sites (../DESIGN.md, "Several sites"). All sizes are bytes."""

import re
from collections.abc import Mapping

from litefs_django.deploy.common.site import Site
from litefs_django.deploy.errors import DeployError, Refusals
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine

_MEGABYTE = 10**6
_SYSTEM = 200 * _MEGABYTE  # for the kernel's tables, systemd, sshd and Caddy
_COMMANDS = 300 * _MEGABYTE  # at least, for pip, BUILD, the trial and the rehearsal
_TOLERANCE = 1.1  # a need that grows by less than this factor is never refused: a site must be able to ship a fix


def needs_of(cluster: Cluster, site: Site) -> dict[str, int]:
    """Return what each node of the site needs. An absent machine counts as having the cores of the largest one."""
    cores = {machine.name: machine.facts.cores for machine in cluster.machines}
    most = max(cores.values(), default=0)
    return {name: site.memory(name, cores.get(name, most)) for name in cluster.deploy.machines}


def divide(total: int, needs: Mapping[str, int]) -> dict[str, int]:
    """Return the limit of each site. One that reaches it leaves the others what they need.

    A site gets twice its need, because two servers run during a switch. It gets more if half of the rest allows that.
    """
    spare = _spare(total, needs)
    return {name: need + max(need, spare // 2) for name, need in needs.items()}


def _spare(total: int, needs: Mapping[str, int]) -> int:
    return total - _SYSTEM - sum(needs.values())


def _needs(machine: Machine, own: int) -> dict[str, int]:
    """Return the need of each site that takes memory on the machine. This site needs `own`."""
    needs = {name: facts.need for name, facts in machine.facts.neighbours.items() if not facts.is_off}
    return {name: need for name, need in (needs | {machine.layout.NAME: own}).items() if need}


def check_memory(cluster: Cluster, needs: Mapping[str, int]) -> None:
    """Raise DeployError unless the site fits beside the others. `needs` are those of its nodes."""
    refusals = Refusals()
    for machine in cluster.machines:
        present = 0 if machine.facts.is_off else machine.facts.need
        if needs.get(machine.name, 0) > _TOLERANCE * present:
            with refusals.collecting():
                _check_machine(machine, needs[machine.name])
    refusals.raise_if_any()


def _check_machine(machine: Machine, own: int) -> None:
    total = machine.facts.memory
    needs = _needs(machine, own)
    others = [name for name in needs if name != machine.layout.NAME]
    if not others:
        return
    domains = {name: machine.facts.neighbours[name].domain for name in others}
    fix = "Give the machine more memory, or use another one."
    # The largest site must be able to deploy, too.
    lack = max(_COMMANDS, *needs.values()) - _spare(total, needs)
    if lack > 0:
        taken = ", ".join(f"{domains[name]} {_in_megabytes(needs[name])}" for name in others)
        raise DeployError(
            f"{machine} lacks {_in_megabytes(lack)} of memory for this site, which needs {_in_megabytes(own)}. It has "
            f"{_in_megabytes(total)}, and its other sites need: {taken}. {fix} With WEB_CONCURRENCY=1 in its "
            "environment file, a site needs less."
        )
    limits = divide(total, needs)
    for name in others:
        used = int(machine.for_neighbour(name).ask("used_memory"))
        if used > limits[name]:
            raise DeployError(
                f"On {machine}, {domains[name]} uses {_in_megabytes(used)} of memory. Beside this site, it would get "
                f'only {_in_megabytes(limits[name])}. {fix} If it needs that much, set its LITEFS_DEPLOY["MEMORY"].'
            )


def limit_sites(machine: Machine, own: int) -> None:
    """Give each site of the machine its share, if this one needs `own`. A site that is alone has no limits."""
    if not machine.facts.neighbours and machine.facts.need == own:
        return
    # The facts may be out of date, because the other sites' commands have their own locks.
    listed = machine.change("exclusively", "set_need", str(own))
    needs = {name: int(need) for name, need in re.findall(r"(\w+)=([1-9]\d*)", listed)}
    total = machine.facts.memory
    slices = {}
    if len(needs) > 1:
        slices = {SiteLayout(name).UNIT: (needs[name], limit) for name, limit in divide(total, needs).items()}
        slices["litefs-deploy"] = (0, max(_COMMANDS, _spare(total, needs)))
        slices["litefs"] = (sum(needs.values()), total - _SYSTEM)  # by their names, it contains the others
    words = (f"{name}.slice={need},{limit}" for name, (need, limit) in sorted(slices.items()))
    machine.change("exclusively", "limit_slices", listed, *words)


def _in_megabytes(size: int) -> str:
    return f"{-(-size // _MEGABYTE):,} MB"
