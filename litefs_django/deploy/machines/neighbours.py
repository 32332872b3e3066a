"""The other sites on the machines: a free place among them, conflicts with them, and what they need."""

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence

from litefs_django.deploy import layout
from litefs_django.deploy.common.configuration import is_site_name
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.machine import Machine, names

_STEM_LENGTH = 12  # of a new name, before a number
_OWN_ADDRESS = "127.0.0.1"  # in a machine's /etc/hosts


def _sites_on(machine: Machine) -> Mapping[str, Facts]:
    """Return all sites of the machine, also the one with this command's name."""
    own = {machine.layout.NAME: machine.facts} if machine.facts.node else {}
    return {**machine.facts.neighbours, **own}


def choose_place(machines: Sequence[Machine], domain: str) -> SiteLayout:
    """Return the name and the ports that this domain has on the machines, or else free ones."""
    sites = [site for machine in machines for site in _sites_on(machine).items()]
    for name, facts in sorted(sites, key=lambda site: site[1].is_off):
        if domain in facts.domains:
            return SiteLayout(name, facts.relay_port)
    ports = {facts.relay_port for _, facts in sites}
    port = next((port for port in layout.NODE_PORTS[::2] if port not in ports), None)
    if port is None:
        raise DeployError(
            f"The machines have {len(ports)} sites, and no ports for more. Use other machines, or remove a site with "
            "`litefs_deploy uninstall --delete-data`."
        )
    taken = {name for name, _ in sites}
    taken |= {name for machine in machines for name, owner in machine.facts.deleted.items() if owner != domain}
    return SiteLayout(next(name for name in _names_for(domain) if name not in taken and is_site_name(name)), port)


def _names_for(domain: str) -> Iterator[str]:
    """Yield names like "site", "shop", "shop2" for www.shop.example."""
    yield layout.FIRST_SITE
    stem = re.sub(r"^[^a-z]+|[^a-z0-9]", "", domain.removeprefix("www.").partition(".")[0])[:_STEM_LENGTH]
    yield stem
    yield from (f"{stem or layout.FIRST_SITE}{number}" for number in itertools.count(2))


def how_to_share(cluster: Cluster) -> str:
    """Return the advice for a site that is on none of the machines, and whose name or port is taken."""
    place = choose_place(cluster.machines, cluster.deploy.domains[0])
    return f'To share the machines, write into LITEFS_DEPLOY: "SITE": "{place.NAME}", "PORT": {place.RELAY_PORT},'


def check_conflicts(cluster: Cluster, machine: Machine) -> None:
    """Raise DeployError if the site cannot run beside the other sites of this machine."""
    own = cluster.layout
    facts = machine.facts
    if facts.node and facts.relay_port != own.RELAY_PORT and not set(facts.domains).isdisjoint(cluster.deploy.domains):
        raise DeployError(f'A site keeps its ports. Write into LITEFS_DEPLOY: "PORT": {facts.relay_port},')
    for name, other in facts.neighbours.items():
        shared = [domain for domain in cluster.deploy.domains if domain in other.domains]
        if shared and not other.is_off:
            raise DeployError(
                f'On {machine}, {shared[0]} belongs to the site "{name}". If that is this site, write into '
                f'LITEFS_DEPLOY: "SITE": "{name}", "PORT": {other.relay_port}, Otherwise, take the domain out of that '
                "site first."
            )
        if other.relay_port == own.RELAY_PORT:
            fix = "Use another machine: a site keeps its ports." if cluster.newest else how_to_share(cluster)
            raise DeployError(f"On {machine}, {other.domain} has port {own.RELAY_PORT}. {fix}")
        if other.port is None or other.is_too_old or other.is_old_release(other.last_served):
            raise DeployError(
                f"The litefs_django of {other.domain} is too old to share {machine}. Deploy that site with this "
                "version first."
            )
        proxies = cluster.deploy.trusted_proxies
        if proxies and other.proxies and set(proxies) != set(other.proxies) and not machine.is_witness:
            raise DeployError(
                f"On {machine}, {other.domain} trusts other proxies: {', '.join(other.proxies)}. Caddy has one list "
                'for all sites, because they share its ports. Give LITEFS_DEPLOY["TRUSTED_PROXIES"] the same list, '
                "or none."
            )


def _find_sites(cluster: Cluster) -> list[tuple[str, dict[Machine, Facts]]]:
    """Return the domain of each other site, with its facts on each machine."""
    # Sites on different machines may have one name, so the domain counts, too.
    sites: dict[tuple[str, str], dict[Machine, Facts]] = {}
    for machine in cluster.machines:
        for name, facts in machine.facts.neighbours.items():
            sites.setdefault((facts.domain, name), {})[machine] = facts
    return [(domain, places) for (domain, _), places in sorted(sites.items())]


def describe_neighbours(cluster: Cluster) -> str:
    """Return a sentence that names the other sites, or ""."""
    listed = [_describe_site(cluster, domain, places) for domain, places in _find_sites(cluster)]
    return f"Other sites on these machines: {', '.join(listed)}." if listed else ""


def describe_lost_nodes(cluster: Cluster) -> Iterator[str]:
    """Yield the fix for each node of another site whose machine this site has replaced, removed or reinstalled."""
    for domain, places in _find_sites(cluster):
        newest = max(places.values(), key=lambda facts: facts.generation)
        if not newest.is_off:
            yield from _describe_lost_nodes(cluster, domain, newest, places)


def _describe_site(cluster: Cluster, domain: str, places: Mapping[Machine, Facts]) -> str:
    if all(facts.is_off for facts in places.values()):
        return f"{domain} (uninstalled, with its data)"
    return domain if len(places) == len(cluster.machines) else f"{domain} (on {names(places)})"


def _describe_lost_nodes(cluster: Cluster, domain: str, facts: Facts, places: Mapping[Machine, Facts]) -> Iterator[str]:
    present = {machine.address: machine for machine in cluster.machines}
    retired = {entry.address: entry.name for entry in sorted(cluster.retired, key=lambda entry: entry.generation)}
    successors = {machine.name: machine for machine in cluster.machines}
    for node, address in facts.hosts.items():
        command = f"`litefs_deploy replace {node}`"
        if address in present and present[address] not in places:
            yield f"{domain} is missing on {present[address]}. In that site's project, run {command}."
        elif address in retired and address not in (*present, _OWN_ADDRESS):
            successor = successors.get(retired[address])
            fix = f"give {node} the address of another machine, and run {command}, or remove it"
            if successor is not None and successor not in places:
                fix = f'give {node} the address "{successor.destination}" in MACHINES, and run {command}'
            yield (
                f"{domain} still counts on the old machine at {address}. If that is gone, go to that site's "
                f"project, {fix}."
            )
