"""Checks that the machines' ports can be reached. Raises DeployError with the fix."""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Iterator

from litefs_django.deploy import layout
from litefs_django.deploy.errors import DeployError, Refusals
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.machines.public_side import public_address

_HTTP_PORT = 80
_PUBLIC_PORTS = (_HTTP_PORT, layout.PUBLIC_PORT)
_SSH_PORT = 22
_TIMEOUT = 2.0  # seconds
_DROP_TIMEOUT = 4.0  # long enough for two lost packets
_OWN_FIREWALL = (
    "That can be your provider's firewall, or the machine's own (iptables, nftables, ufw), as on Oracle Cloud."
)


def ports_of(machine: Machine) -> dict[int, str]:
    """Return the ports on which a machine listens, each with the beginning of its program's name."""
    proxy = {} if machine.is_witness else dict.fromkeys((*_PUBLIC_PORTS, layout.PROXY_PORT), "caddy")
    return proxy | {layout.RELAY_PORT: "python"}


def check_firewalls(cluster: Cluster) -> None:
    """Check the ports of the new machines, from the other machines and from this computer."""
    refusals = Refusals()
    # A firewall that rejects looks like a free port, so the machines that have never been used listen for a moment.
    fresh = [machine for machine in cluster.machines if not machine.facts.node]
    listeners = cluster.each(lambda machine: machine.ask("listen", *map(str, ports_of(machine))), fresh)
    listening = [machine for machine, answer in listeners.items() if answer]

    def check(machine: Machine) -> None:
        with refusals.collecting():
            _check_from(machine, cluster, listening)
        if machine in listening and not machine.is_witness and not cluster.deploy.balancer:
            with refusals.collecting():
                _check_public_ports(machine, public_address(machine, cluster.deploy.domains[0]))

    try:
        cluster.each(check)
    finally:
        cluster.each(lambda machine: machine.ask("end_listening", listeners[machine]), listening)
    refusals.raise_if_any()


def _untried_ports(machine: Machine, other: Machine) -> list[int]:
    """Return the ports of the other machine that this one needs, unless both have been deployed."""
    if other is machine or (other.facts.generation and machine.facts.generation):
        return []
    return [layout.RELAY_PORT] if machine.is_witness or other.is_witness else [layout.PROXY_PORT, layout.RELAY_PORT]


def _blocked_ports(machine: Machine, cluster: Cluster, listening: list[Machine]) -> Iterator[str]:
    targets = {}
    for other in cluster.machines:
        for port in _untried_ports(machine, other):
            targets[f"{other.address}/{port}"] = (other, port)
    if not targets:
        return
    failures = {}
    for line in machine.ask("failing_ports", *targets).splitlines():
        target, _, reason = line.partition(" ")
        failures[target] = reason
    for target, (other, port) in targets.items():
        # A refusal comes from a firewall only if the machine listens.
        if target in failures and (failures[target] != "refused" or other in listening):
            yield f"port {port} of {other.name}"


def _check_from(machine: Machine, cluster: Cluster, listening: list[Machine]) -> None:
    blocked = sorted(_blocked_ports(machine, cluster, listening))
    if blocked:
        raise DeployError(
            f"{machine} cannot reach {', '.join(blocked)}. Open the TCP ports {layout.RELAY_PORT} and "
            f"{layout.PROXY_PORT} for {', '.join(node.address for node in cluster.machines)}. {_OWN_FIREWALL} On AWS, "
            "list these addresses: a security group that names itself matches only private ones."
        )


def _check_public_ports(machine: Machine, address: str) -> None:
    """Raise DeployError if a firewall rejects a port for visitors.

    A timeout proves nothing, because this computer may reach the machine only through a jump host.
    """
    for port in _PUBLIC_PORTS:
        try:
            socket.create_connection((address, port), _TIMEOUT).close()
        except OSError as error:
            if error.errno in (errno.ECONNREFUSED, errno.EHOSTUNREACH) and _accepts(address, _SSH_PORT):
                raise DeployError(
                    f"A firewall rejects port {port} of {machine}. Open the TCP ports 80 and 443 for all. "
                    f"{_OWN_FIREWALL}"
                ) from error


def find_dropping(cluster: Cluster) -> list[Machine]:
    """Return the machines whose port 80 is silent, although this computer reaches them without a jump host."""

    def drops(machine: Machine) -> bool:
        address = public_address(machine, cluster.deploy.domains[0])
        try:
            socket.create_connection((address, _HTTP_PORT), _DROP_TIMEOUT).close()
        except OSError as error:  # a free port refuses
            return isinstance(error, TimeoutError) and any(_accepts(address, port) for port in _ssh_ports(machine))
        return False

    machines = [] if cluster.deploy.balancer else cluster.data_nodes
    return [machine for machine, is_dropping in cluster.each(drops, machines).items() if is_dropping]


def _ssh_ports(machine: Machine) -> set[int]:
    return {listener.port for listener in machine.facts.listeners if listener.program == "sshd"} or {_SSH_PORT}


def describe_drop(machine: Machine, caddyfile: str) -> str:
    """Return the problem of a silent port 80, or "" if this public.Caddyfile gets certificates without that port."""
    options = re.findall(r"^\s*(\w+)", caddyfile, re.MULTILINE)
    # templates/public.Caddyfile disables the challenge on port 443. A site may undo that, or add the one through DNS.
    if "disable_tlsalpn_challenge" not in options or "dns" in options:
        return ""
    return (
        f"A firewall drops connections to port 80 of {machine}. The certificate authority needs it to issue and renew "
        f"certificates. Open the TCP ports 80 and 443 for all. {_OWN_FIREWALL} If this computer's network blocks "
        "port 80, deploy from another one."
    )


def _accepts(address: str, port: int) -> bool:
    try:
        with socket.create_connection((address, port), _TIMEOUT):
            return True
    except OSError:
        return False
