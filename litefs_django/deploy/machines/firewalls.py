"""Checks that the machines' ports can be reached. Raises DeployError with the fix."""

import re
from collections.abc import Callable, Iterator, Sequence

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError, Refusals
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_ports import HTTP_PORT, PUBLIC_PORTS, ClosedPort, find_closed_ports


def ports_of(machine: Machine) -> dict[int, str]:
    """Return the ports on which a machine listens, each with the beginning of its program's name."""
    proxy = {} if machine.is_witness else dict.fromkeys((*PUBLIC_PORTS, machine.layout.PROXY_PORT), "caddy")
    return proxy | {machine.layout.RELAY_PORT: "python"}


def _free_ports(machine: Machine) -> list[str]:
    """Return those of its ports on which nothing listens yet. Another site's Caddy may have those for visitors."""
    used = {listener.port for listener in machine.facts.listeners}
    return [str(port) for port in ports_of(machine) if port not in used]


def check_firewalls(cluster: Cluster) -> None:
    """Check the ports of the new machines, from the other machines and from this computer."""
    # A firewall that rejects looks like a free port, so the machines that have never been used listen for a moment.
    fresh = [machine for machine in cluster.machines if not machine.facts.node and _free_ports(machine)]
    listeners = cluster.each(lambda machine: machine.ask("listen", *_free_ports(machine)), fresh)
    listening = [machine for machine, answer in listeners.items() if answer]
    visited = [machine for machine in listening if _gets_visitors(cluster, machine)]
    try:
        blocked = cluster.each(lambda machine: sorted(_blocked_ports(machine, cluster, listening)))
        closed = cluster.each(lambda machine: find_closed_ports(cluster, machine), visited)
    finally:
        cluster.each(lambda machine: machine.ask("end_listening", listeners[machine]), listening)
    refusals = Refusals()
    if lines := [f"{machine} cannot reach {', '.join(ports)}." for machine, ports in blocked.items() if ports]:
        refusals.add("\n".join([*lines, _how_to_connect(cluster)]))
    # `find_drops` has the silent ports.
    if rejected := [port for ports in closed.values() for port in ports if not port.is_silent]:
        refusals.add(_describe_closed(rejected))
    refusals.raise_if_any()


def _gets_visitors(cluster: Cluster, machine: Machine) -> bool:
    return not machine.is_witness and not cluster.deploy.balancer


def _untried_ports(machine: Machine, other: Machine) -> list[int]:
    """Return the ports of the other machine that this one needs, unless both have been deployed."""
    if other is machine or (other.facts.generation and machine.facts.generation):
        return []
    site = machine.layout
    return [site.RELAY_PORT] if machine.is_witness or other.is_witness else [site.PROXY_PORT, site.RELAY_PORT]


def _blocked_ports(machine: Machine, cluster: Cluster, listening: list[Machine]) -> Iterator[str]:
    targets = {}
    for other in cluster.machines:
        for port in _untried_ports(machine, other):
            targets[f"{other.address}/{port}"] = (other, port)
    if not targets:
        return
    failures = machine.find_failing_ports(targets)
    for target, (other, port) in targets.items():
        # A refusal comes from a firewall only if the machine listens.
        if target in failures and (failures[target] != "refused" or other in listening):
            yield f"port {port} of {other.name}"


def find_drops(cluster: Cluster) -> list[ClosedPort]:
    """Return the silent ports for visitors. A free port refuses, so the machines need not listen for this."""
    machines = [machine for machine in cluster.machines if _gets_visitors(cluster, machine)]
    closed = cluster.each(lambda machine: find_closed_ports(cluster, machine), machines)
    return [port for ports in closed.values() for port in ports if port.is_silent]


def check_drops(drops: Sequence[ClosedPort], caddyfile_of: Callable[[Machine], str]) -> None:
    """Raise DeployError if the site needs one of these ports. `caddyfile_of` returns a machine's public.Caddyfile."""
    needed = [drop for drop in drops if drop.port != HTTP_PORT or _needs_http(caddyfile_of(drop.machine))]
    if needed:
        raise DeployError(_describe_closed(needed))


def _needs_http(caddyfile: str) -> bool:
    """Return False if this public.Caddyfile gets its certificates without port 80."""
    options = re.findall(r"^\s*(\w+)", caddyfile, re.MULTILINE)
    # templates/public.Caddyfile disables the challenge on port 443. A site may undo that, or add the one through DNS.
    return "disable_tlsalpn_challenge" in options and "dns" not in options


def _describe_closed(closed: Sequence[ClosedPort]) -> str:
    everyone = {"::/0" if ":" in port.address else "0.0.0.0/0" for port in closed}
    lines = [
        *map(str, closed),
        "Visitors need port 443, and the certificate authority needs port 80.",
        _how_to_open(PUBLIC_PORTS, sorted(everyone)),
    ]
    if any(not port.tried_from for port in closed):
        lines.append("If this computer's network blocks the port, deploy from another one.")
    return "\n".join(lines)


def _how_to_connect(cluster: Cluster) -> str:
    rules = _how_to_open(layout.NODE_PORTS, [machine.address for machine in cluster.machines])
    return f"{rules}\nOn AWS, list these addresses: a security group that names itself matches only private ones."


def _how_to_open(ports: Sequence[int], sources: Sequence[str]) -> str:
    """Return the rule for a provider's firewall, and a command for each firewall that a machine may have."""
    is_range = isinstance(ports, range)
    listed = f"{ports[0]}:{ports[-1]}" if is_range else ",".join(map(str, ports))
    in_words = f"{ports[0]} to {ports[-1]}" if is_range else " and ".join(map(str, ports))
    ufw = [f"ufw allow proto tcp from {source} to any port {listed}" for source in sources]
    iptables = []
    nftables = []
    for program, protocol, is_ipv6 in (("iptables", "ip", False), ("ip6tables", "ip6", True)):
        if group := ",".join(source for source in sources if (":" in source) == is_ipv6):
            iptables.append(f"{program} -I INPUT -p tcp -s {group} -m multiport --dports {listed} -j ACCEPT")
            nftables.append(f"{protocol} saddr {{ {group} }} tcp dport {{ {listed.replace(':', '-')} }} accept")
    lines = [
        f"Open the TCP ports {in_words} for {', '.join(sources)} in your provider's firewall. "
        "If a machine has a firewall of its own, open them there, too, as root.",
        "With ufw, run:",
        *(f"    {command}" for command in ufw),
        "With iptables, as on Oracle Cloud, run:",
        *(f"    {command}" for command in (*iptables, "netfilter-persistent save")),
        'With nftables, put this first in the input chain of /etc/nftables.conf, and run "systemctl reload nftables":',
        *(f"    {rule}" for rule in nftables),
    ]
    return "\n".join(lines)
