"""Compares the A and AAAA records of the site's domains with its machines."""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.dns_status import find_foreign_records
from litefs_django.deploy.machines.public_side import (
    PublicSide,
    addresses_of,
    addresses_of_machines,
    has_route,
    public_addresses,
)
from litefs_django.deploy.records.files import State
from litefs_django.deploy.records.plan import type_of

BEHIND_NAT = "If it is the public address of a machine behind NAT, use that address for ssh."


@dataclass
class Comparison:
    """The differences. Visitors fail with `lost` domains, and some of them fail with `wrong` records."""

    lost: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def compare_records(cluster: Cluster, domains: Iterable[str], states: Collection[State]) -> Comparison:
    """Compare each record of these domains. `states` are those of the machines' DNS service, if they have one."""
    foreign = find_foreign_records(cluster, states)
    found = Comparison(wrong=[_describe_wrong(domain, address) for domain, address in foreign])
    own = addresses_of_machines(cluster.data_nodes).union(*(state.addresses for state in states))
    for domain in domains:
        addresses = addresses_of(domain)
        others = [address for address in addresses if address not in own]
        if not addresses or (others == addresses and not cluster.deploy.balancer):
            found.lost.append(domain)
        elif cluster.deploy.balancer:
            _check_balancer(cluster, domain, addresses, found)
        elif cluster.deploy.dns or any(not machine.is_witness for machine in cluster.absent):
            # A cache may be behind the provider's list, and the addresses of an absent machine are unknown.
            found.warnings += [_describe(domain, address) for address in others if (domain, address) not in foreign]
        else:
            # Also if it answers: the site's former server would save its visitors' writes elsewhere.
            found.wrong += [f"{_describe_wrong(domain, address)} {BEHIND_NAT}" for address in others]
            found.warnings += _find_missing(cluster, domain, addresses)
    return found


def _check_balancer(cluster: Cluster, domain: str, addresses: Collection[str], found: Comparison) -> None:
    """Connect to each address: the settings do not name those of the balancer."""
    own = addresses_of_machines(cluster.data_nodes)
    machine = (cluster.data_nodes or cluster.machines)[0]
    for address in addresses:
        if address in own and not own.issuperset(addresses):
            found.warnings.append(f"{domain} also points to the machine at {address}, past the balancer.")
        elif has_route(address) and PublicSide(machine, address).find_flaw(domain):
            found.wrong.append(_describe_wrong(domain, address))


def _describe(domain: str, address: str) -> str:
    return f"{domain} also points to {address}, where no machine of the site answers."


def _describe_wrong(domain: str, address: str) -> str:
    return f"{_describe(domain, address)} Remove that {type_of(address)} record."


def _find_missing(cluster: Cluster, domain: str, addresses: Collection[str]) -> Iterator[str]:
    """Yield the machines without a record. They need one of each type that the domain uses."""
    for kind in sorted(set(map(type_of, addresses))):
        listed = {address for address in addresses if type_of(address) == kind}
        missing = []
        for machine in cluster.data_nodes:
            if listed.isdisjoint(addresses_of_machines([machine])):
                wanted = public_addresses(machine.address, machine.facts.addresses)
                missing += [f"{address} ({machine.name})" for address in wanted if type_of(address) == kind]
        if missing:
            yield (
                f"{domain} has no {kind} record for {', '.join(missing)}. Without one, a machine gets no visitors when "
                "the others fail."
            )
