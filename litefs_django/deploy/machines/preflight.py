"""Checks of the machines and the domains, before anything changes. Each raises DeployError with the fix."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial

from django.template.defaultfilters import filesizeformat

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError, Refusals
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.domains import BEHIND_NAT
from litefs_django.deploy.machines.firewalls import check_firewalls, ports_of
from litefs_django.deploy.machines.machine import Machine, names
from litefs_django.deploy.machines.neighbours import check_conflicts, how_to_share
from litefs_django.deploy.machines.public_ports import PUBLIC_PORTS
from litefs_django.deploy.machines.public_side import addresses_of, addresses_of_machines
from litefs_django.litefs.install.build import ARCHITECTURES

# Root's scripts need their Python 3.11, or a later one. A minimal installation has none yet.
_OLDEST_SYSTEMS = {"debian": 12, "ubuntu": 24}
# The minimum in bytes, and the advertised size of such a machine. The kernel reserves the difference.
_MEMORY = (700 * 10**6, "1 GB")
_WITNESS_MEMORY = (350 * 10**6, "512 MB")
_HALF_CHANGED_SECRET = "The machines may have different secrets."


def check_all(cluster: Cluster, warn: Callable[[str], None]) -> None:
    """Check the machines and the domains for a deploy."""
    checks = [partial(check_machines, cluster)]
    if cluster.newest is not None or not cluster.absent:
        checks.append(partial(_check_domains, cluster))
    # `_check_system` refuses a new machine with too little memory. A site that runs on one must be able to ship a fix.
    for machine in cluster.machines:
        if machine.facts.node and (problem := _describe_small_memory(machine)):
            warn(problem)
    _run_all(*checks)


def _run_all(*checks: Callable[[], None]) -> None:
    """Run all checks, and raise one DeployError with all their refusals."""
    refusals = Refusals()
    for check in checks:
        with refusals.collecting():
            check()
    refusals.raise_if_any()


def has_domain(cluster: Cluster, machine: Machine) -> bool:
    return not set(machine.facts.domains).isdisjoint(cluster.deploy.domains)


def connect_to_deployed(cluster: Cluster, stack: ExitStack | None = None) -> list[Machine]:
    """Connect, and return the machines that have a release, those of the last deploy first. `stack` locks them."""
    cluster.connect(stack)
    return deployed_machines(cluster)


def deployed_machines(cluster: Cluster) -> list[Machine]:
    """Like `connect_to_deployed`, with the facts that were read already."""
    nodes = [machine for machine in cluster.machines if machine.facts.current and machine.facts.node == machine.name]
    found = [machine for machine in nodes if has_domain(cluster, machine)]
    if not found:
        lines = [*map(str, cluster.absent.values()), "No machine that answers runs this site."]
        if not cluster.machines:
            lines.append('If all are lost for good, see "After the loss of all machines" in the manual.')
        raise DeployError("\n".join(lines))
    return sorted(found, key=lambda machine: (-machine.facts.generation, machine.is_witness))


def find_deployed(cluster: Cluster, machines: list[Machine], node: str) -> Machine:
    """Return the machine of this node. It must be one of the `machines` from `connect_to_deployed`."""
    machine = cluster.find(node)
    if machine not in machines:
        raise DeployError(f"{machine} does not run this site yet. Deploy first.")
    return machine


def check_machines(cluster: Cluster) -> None:
    """Check all that does not depend on the release. Reads the cluster's status."""
    _check_enough_answer(cluster)
    by_address: dict[str, Machine] = {}
    for machine in cluster.machines:
        if machine.address in by_address:
            other = by_address[machine.address]
            raise DeployError(f"{other} and {machine} have the same address. Each node needs its own machine.")
        by_address[machine.address] = machine
    checks = []
    for machine in cluster.machines:
        checks.append(partial(_check_system, machine))
        checks.append(partial(check_owner, cluster, machine))
        checks.append(partial(check_conflicts, cluster, machine))
        checks.append(partial(_check_ports, machine))
    _run_all(*checks, partial(check_firewalls, cluster))
    cluster.read_status()
    check_absent(cluster)
    _check_members(cluster)


def _check_enough_answer(cluster: Cluster) -> None:
    if cluster.absent and (cluster.newest is None or not cluster.has_majority(cluster.machines)):
        # If no machine answers, the site may well be deployed.
        is_first = bool(cluster.machines) and cluster.newest is None
        needed = "The first deploy needs all machines" if is_first else "A deploy needs a majority of the machines"
        reasons = "\n".join(map(str, cluster.absent.values()))
        way_on = ""
        if cluster.newest:
            way_on += " If they are lost for good, run `litefs_deploy abandon-lost`."
        if cluster.retired:
            way_on += " If they were removed from the site, update this checkout, and keep them off."
        raise DeployError(f"{reasons}\n{needed}. Start them, or correct their addresses.{way_on}")


def _check_members(cluster: Cluster) -> None:
    """Refuse if the running cluster has other nodes than the settings."""
    for machine in cluster.running:
        if not machine.facts.current or machine.facts.service == "inactive":
            raise DeployError(f"{machine} replaces a machine whose node still runs. Turn the old machine off first.")
    will_bootstrap = cluster.is_abandoning and cluster.primary is None
    removed = sorted(set(cluster.members) - set(cluster.deploy.machines))
    if removed and not will_bootstrap:
        raise DeployError(
            f'{removed[0]} is a member of the cluster, but not in LITEFS_DEPLOY["MACHINES"]. Put it back, and run '
            f"`litefs_deploy remove {removed[0]}`. If a majority is lost, run `litefs_deploy abandon-lost`."
        )


def check_operation(cluster: Cluster, word: str) -> None:
    """Raise DeployError if an unfinished operation or a retired machine prevents this subcommand."""
    for machine in cluster.machines:
        _check_not_retired(cluster, machine)
    is_half_changed = any(machine.facts.next_secret for machine in cluster.machines)
    if is_half_changed and word not in ("change-cluster-secret", "download"):
        raise DeployError(_HALF_CHANGED_SECRET)
    pinned = [machine for machine in cluster.machines if machine.facts.is_pinned]
    if pinned and word in ("shrink", "upgrade-os"):
        raise DeployError(
            f"`litefs_deploy {word}` cannot run: an interrupted command has left {pinned[0].name} without a server."
        )


def check_upgraded(machines: Sequence[Machine]) -> None:
    """Raise DeployError if a machine needs a deploy that installs the site again, or upgrades it."""
    if off := [machine for machine in machines if machine.facts.is_off]:
        raise DeployError(f"The site is uninstalled on {names(off)}, which keep its data. A deploy brings it back.")
    check_not_too_old(machines)


def check_not_too_old(machines: Iterable[Machine]) -> None:
    """Raise DeployError if a machine still needs the deploy that upgrades it, or the end of that deploy."""
    for machine in machines:
        facts = machine.facts
        if facts.is_too_old or facts.is_old_release(facts.last_served):
            raise DeployError(
                f"The litefs_django on {machine.name} is too old for this command. Deploy first, which upgrades it. Or "
                "run the command with the version of litefs_django that has deployed the site."
            )


def _check_not_retired(cluster: Cluster, machine: Machine) -> None:
    """Refuse a machine that was removed or replaced.

    Such a machine lacks the entry about itself. After a reinstallation, it gets all entries.
    """
    unknown = cluster.retired.difference(machine.facts.retired)
    if machine.facts.node and any(entry.name == machine.name and entry.address == machine.address for entry in unknown):
        raise DeployError(
            f'{machine} was removed from the site or replaced, but LITEFS_DEPLOY["MACHINES"] still has it. Update this '
            "checkout, and keep that machine off. To use it again, reinstall it first."
        )


def _check_system(machine: Machine) -> None:
    facts = machine.facts
    if "debian" not in facts.os_family or not facts.has_systemd:
        raise DeployError(f"{machine} runs {facts.os}. litefs_deploy needs Debian or Ubuntu, with systemd.")
    name, _, version = facts.os.partition(" ")
    if version[:2].isdigit() and int(version[:2]) < _OLDEST_SYSTEMS.get(name, 0):
        raise DeployError(f"{machine} runs {facts.os}, which is too old. Use Debian 12, Ubuntu 24.04, or a later one.")
    if not facts.node and (problem := _describe_small_memory(machine)):
        raise DeployError(problem)
    if machine.is_witness:
        return
    if facts.architecture not in ARCHITECTURES:
        raise DeployError(f"{machine} is {facts.architecture}. LiteFS needs {' or '.join(ARCHITECTURES)}.")
    if not facts.has_fuse:
        raise DeployError(
            f'{machine} has no /dev/fuse, which LiteFS needs. Run "modprobe fuse" there. If the machine is a '
            "container (OpenVZ, LXC), ask its provider to enable FUSE, or use a virtual machine."
        )


def _describe_small_memory(machine: Machine) -> str:
    """Return the problem of a machine with too little memory, or ""."""
    least, size = _WITNESS_MEMORY if machine.is_witness else _MEMORY
    # The memory is 0 if it is unknown.
    if not 0 < machine.facts.memory < least:
        return ""
    return (
        f"{machine} has only {machine.facts.memory // 10**6} MB of memory, too little for a deploy or a busy site. "
        f"Use a machine with {size} or more."
    )


def check_owner(cluster: Cluster, machine: Machine) -> None:
    """Raise DeployError unless the machine is unused, or is this node of this site."""
    facts = machine.facts
    reference = _find_reference(cluster)
    fix = "Correct its address, or reinstall the machine if you no longer need its data."
    if facts.next_secret:
        raise DeployError(_HALF_CHANGED_SECRET)
    _check_not_retired(cluster, machine)
    if not facts.node:
        if facts.has_data:
            raise DeployError(f"{machine} has data of another cluster in {cluster.layout.STATE}. {fix}")
    elif not has_domain(cluster, machine):
        if not any(has_domain(cluster, other) for other in cluster.machines):
            fix = how_to_share(cluster)
        raise DeployError(
            f'On {machine}, the name "{cluster.layout.NAME}" belongs to the site of {" ".join(facts.domains)}. To '
            f'change that site\'s domain, deploy once with both in LITEFS_DEPLOY["DOMAINS"]. {fix}'
        )
    elif reference is not None and facts.litefs_secret != reference.facts.litefs_secret:
        raise DeployError(f"{machine} belongs to another cluster than {reference}. {fix}")
    elif facts.node != machine.name:
        raise DeployError(f"{machine} is already the node {facts.node}, and a node cannot be renamed. {fix}")


def _find_reference(cluster: Cluster) -> Machine | None:
    """Return a machine of the last deploy, with the most common secret: a change of it may have locked one out."""
    enrolled = [machine for machine in cluster.machines if machine.facts.node]
    counts = Counter(machine.facts.litefs_secret for machine in enrolled)
    return max(enrolled, key=lambda node: (node.facts.generation, counts[node.facts.litefs_secret]), default=None)


def _check_ports(machine: Machine) -> None:
    for port, own_program in ports_of(machine).items():
        for listener in machine.facts.listeners:
            has_site = machine.facts.node or (machine.facts.neighbours and port in PUBLIC_PORTS)
            is_own = has_site and listener.program.startswith(own_program)
            if listener.port == port and not is_own:
                raise DeployError(
                    f"On {machine}, {listener.program or 'another program'} listens on port {port}, which the site "
                    "needs. Stop and disable that program, or use another machine."
                )


def known_addresses(cluster: Cluster) -> dict[str, str]:
    """Return the addresses of the last deploy, by name."""
    return dict(cluster.newest.facts.hosts) if cluster.newest else {}


def check_absent(cluster: Cluster) -> None:
    """Refuse to go on without a machine that is new, or whose node still runs."""
    known = known_addresses(cluster)
    for machine, error in cluster.absent.items():
        # A host name that no longer resolves is no sign of a new machine.
        if machine.name not in known or machine.resolved_address not in (None, known[machine.name]):
            message = f"{error}\nStart this new machine, or correct its address in MACHINES."
            if cluster.retired:
                message += " If it was removed from the site, update this checkout."
            raise DeployError(message)
        if cluster.answers(machine.name):
            raise DeployError(f"{error}\nIts node is running, and would keep the old release. Repair its SSH access.")


def _check_domains(cluster: Cluster) -> None:
    """Refuse a domain whose certificates would fail. The end of a deploy compares all records (domains.py)."""
    if cluster.deploy.balancer or cluster.deploy.dns:
        return
    own = addresses_of_machines(cluster.data_nodes)
    records = ", ".join(sorted({machine.address for machine in cluster.data_nodes}))
    for domain in cluster.deploy.domains:
        found = addresses_of(domain)
        if not found:
            raise DeployError(
                f"Cannot resolve {domain}. Add a DNS record for each of {records}. To let the machines do that, add "
                '--dns PROVIDER to the first deploy, or set LITEFS_DEPLOY["DNS"].'
            )
        others = [address for address in found if address not in own]
        if others and (cluster.newest is None or others == found):
            raise DeployError(
                f"{domain} points to {', '.join(others)}, where no machine of the site answers. Its DNS records must "
                f"be {records}. If this is a load balancer in front of the machines, use --balancer, or later "
                f'LITEFS_DEPLOY["BALANCER"]. {BEHIND_NAT}'
            )


def require_space(cluster: Cluster, size: int, subject: str, machines: Sequence[Machine] | None = None) -> None:
    """Raise DeployError unless each node has this many bytes free, and some to spare."""
    needed = size + layout.SPARE_SPACE
    free = cluster.each(lambda machine: int(machine.ask("free_space")), machines or cluster.data_nodes, may_die=True)
    lacking = [f"{machine.name} has {filesizeformat(space)}" for machine, space in free.items() if space < needed]
    if lacking:
        raise DeployError(
            f"{subject} {filesizeformat(needed)} of free disk space, but {' and '.join(lacking)}. The "
            f"database is unchanged. Free space, such as that of old copies in {cluster.layout.COPIES}, or enlarge "
            "the disk. Then run the command again."
        )
