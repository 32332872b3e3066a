"""Compares the A and AAAA records of the site's domains with its machines."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address

from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.dns_status import find_foreign_records
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_side import PublicSide, addresses_of, addresses_of_machines, has_route
from litefs_django.deploy.records.files import State

_TYPES = {4: "A", 6: "AAAA"}  # of the records, by the version of IP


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
        elif cluster.deploy.dns:
            # The provider's list decides, because a cache may be behind.
            cached = [address for address in others if (domain, address) not in foreign]
            found.warnings += [
                f"This computer also resolves {domain} to {address}, which the provider does not list."
                for address in cached
            ]
        else:
            for address in others:
                _check_other_address(cluster, domain, address, found)
            found.warnings += _find_missing(cluster, domain, addresses)
    return found


def _check_balancer(cluster: Cluster, domain: str, addresses: Collection[str], found: Comparison) -> None:
    """Connect to each address: the settings do not name those of the balancer."""
    own = addresses_of_machines(cluster.data_nodes)
    for address in addresses:
        if address in own and not own.issuperset(addresses):
            found.warnings.append(f"{domain} also points to the machine at {address}, past the balancer.")
        elif has_route(address) and not _accepts(cluster, domain, address):
            found.wrong.append(_describe_wrong(domain, address))


def _check_other_address(cluster: Cluster, domain: str, address: str, found: Comparison) -> None:
    """Judge an address that none of the answering machines has."""
    absent = [machine for machine in cluster.absent if not machine.is_witness]
    if owner := next((machine for machine in absent if machine.resolved_address == address), None):
        found.warnings.append(f"{domain} points to {owner.name}, too. While that is down, some visitors wait or fail.")
    elif absent:  # their other addresses are unknown
        found.warnings.append(f"{domain} also points to {address}, which belongs to no machine that answers.")
    elif _accepts(cluster, domain, address):  # it may be a machine's, behind NAT
        found.warnings.append(f"{domain} also points to {address}. That answers, but is no known address of a machine.")
    else:
        found.wrong.append(_describe_wrong(domain, address))


def _accepts(cluster: Cluster, domain: str, address: str) -> bool:
    return not PublicSide((cluster.data_nodes or cluster.machines)[0], address).find_flaw(domain)


def _describe_wrong(domain: str, address: str) -> str:
    kind = _TYPES[ip_address(address).version]
    return f"{domain} also points to {address}, where the site does not answer. Remove that {kind} record."


def _find_missing(cluster: Cluster, domain: str, addresses: Collection[str]) -> Iterator[str]:
    """Yield the machines without a record. They need one for each version of IP that the domain uses."""
    for version in sorted({ip_address(address).version for address in addresses}):
        listed = {address for address in addresses if ip_address(address).version == version}
        missing = []
        for machine in cluster.data_nodes:
            address = _address_for_visitors(machine, version)
            if address and listed.isdisjoint(addresses_of_machines([machine])):
                missing.append(f"{address} ({machine.name})")
        if missing:
            yield (
                f"{domain} has no {_TYPES[version]} record for {', '.join(missing)}. Without one, a machine gets no "
                "visitors when the others fail."
            )


def _address_for_visitors(machine: Machine, version: int) -> str | None:
    """Return a public address of the machine, or else the one for ssh. Return None if neither has this version."""
    public = [address for address in (machine.address, *machine.facts.addresses) if ip_address(address).is_global]
    return next((address for address in (*public, machine.address) if ip_address(address).version == version), None)
