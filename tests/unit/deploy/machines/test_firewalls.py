"""When a closed port stops a deploy. tests/system/deploy/refusals.py has a real firewall."""

import errno
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from litefs_django.deploy.commands import prechecks
from litefs_django.deploy.commands.clearance import Clearance
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.machines import firewalls, public_ports, public_side
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts, Listener
from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.packing.rendering import render
from tests.unit.deploy.disk import write

V4 = "10.0.0.1"
V6 = "fd00::1"
PORTS = (22, 80, 443)
SILENT = TimeoutError()
REFUSED = OSError(errno.ECONNREFUSED, "")
NO_IPV6 = {(V6, port): OSError(errno.ENETUNREACH, "") for port in PORTS}
BROKEN_IPV6 = {(V6, port): SILENT for port in PORTS}


class Network:
    """Two new machines. `errors` are those of this computer's connections, and `failing` those of the machines'."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, project: Path) -> None:
        self.errors: dict[tuple[str, int], OSError] = {}
        self.failing: dict[str, str] = {}
        self.records = [V4, V6, "10.0.0.2", "fd00::2"]
        self.calls: list[str] = []
        self.tried: list[tuple[str, int]] = []
        self.project = project
        monkeypatch.setattr("socket.create_connection", self._connect)
        monkeypatch.setattr(public_side, "addresses_of", lambda domain: self.records)
        monkeypatch.setattr(public_ports, "_USUAL_ANSWER", 60)  # each answer comes at once, however busy the machine
        monkeypatch.setattr(Machine, "ask", lambda machine, *call: self._ask(*call))

    def _connect(self, target: tuple[str, int], timeout: float) -> MagicMock:
        self.tried.append(target)
        if target in self.errors:
            raise self.errors[target]
        return MagicMock()

    def _ask(self, function: str, *arguments: str) -> str:
        self.calls.append(function)
        if function == "failing_ports":
            return "\n".join(f"{target} {self.failing[target]}" for target in arguments if target in self.failing)
        return "123"

    def refusal(self, facts: dict[str, Any] | None = None, block: str = "", **options: Any) -> str:
        write(self.project, {"litefs_deploy/public.Caddyfile": '{% extends "public.Caddyfile" %}' + block})
        deploy = DeploySettings(domains=["site.test"], machines={"web1": "a", "web2": "b"}, **options)
        cluster = Cluster(deploy, console := Mock(verbosity=1))
        for number, machine in enumerate(cluster.machines, 1):
            machine.resolved_address = f"10.0.0.{number}"
            machine.facts = Facts(addresses=[machine.address, f"fd00::{number}"], **facts or {})
        deployment = Mock(project=self.project, cluster=cluster, console=console)
        clearance = Clearance(deployment)
        caddyfile = render(self.project, "public.Caddyfile", {})
        rendered = {f"{name}/public.Caddyfile": caddyfile for name in deploy.machines}
        clearance.checked = Mock(builder=Mock(rendered=rendered))
        try:
            prechecks._check_drops(deployment, clearance, firewalls.find_drops(cluster))
            firewalls.check_firewalls(cluster)
        except DeployError as error:
            return str(error)
        return ""


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Network:
    return Network(monkeypatch, tmp_path)


@pytest.mark.parametrize("port", [80, 443])
@pytest.mark.parametrize("address", [V4, V6])
@pytest.mark.parametrize(("error", "verb"), [(SILENT, "drops connections to"), (REFUSED, "rejects")])
def test_each_port_at_each_address(network: Network, address: str, port: int, error: OSError, verb: str) -> None:
    network.errors = {(address, port): error, (address, 22): SILENT}  # ssh may use a private network
    assert network.refusal().startswith(f"A firewall {verb} port {port} of web1 at {address}.\nVisitors")


def test_a_firewall_that_allows_only_ssh(network: Network) -> None:
    network.errors = {(V6, 80): SILENT, (V6, 443): SILENT, (V6, 22): SILENT}
    lines = network.refusal({"listeners": [Listener(2222, "sshd")]}).splitlines()
    assert [f"port {port} of web1" in line for port, line in zip((80, 443), lines, strict=False)] == [True, True]
    assert "    ufw allow proto tcp from ::/0 to any port 80,443" in lines
    assert "    ip6tables -I INPUT -p tcp -s ::/0 -m multiport --dports 80,443 -j ACCEPT" in lines
    assert "    ip6 saddr { ::/0 } tcp dport { 80,443 } accept" in lines


@pytest.mark.parametrize("error", [SILENT, REFUSED, OSError(errno.ENETUNREACH, ""), OSError(errno.EAFNOSUPPORT, "")])
def test_a_computer_that_reaches_no_port(network: Network, error: OSError) -> None:
    """It has no IPv6, or uses a jump host."""
    network.errors = {(address, port): error for address in network.records for port in PORTS}
    assert network.refusal() == ""


@pytest.mark.parametrize("errors", [NO_IPV6, BROKEN_IPV6])
@pytest.mark.parametrize("failure", ["blocked", "refused"])
def test_another_machine_tries_ipv6(network: Network, errors: dict[tuple[str, int], OSError], failure: str) -> None:
    network.errors = errors
    network.failing = {f"{V6}/443": failure}
    assert f"port 443 of web1 at {V6}, tried from web2." in network.refusal()
    network.records.remove("fd00::2")  # so web2 need not have IPv6
    assert network.refusal() == ""


def test_an_address_without_a_record(network: Network) -> None:
    network.records = [V4, "10.0.0.2"]
    network.errors = {(V6, 443): SILENT}
    assert network.refusal() == ""
    assert f"port 443 of web1 at {V6}" in network.refusal(dns="provider")


def test_a_deployed_site(network: Network) -> None:
    deployed = {"generation": 1, "node": "web"}
    network.errors = dict(NO_IPV6)
    assert network.refusal(deployed) == ""
    assert network.calls == []
    assert (V4, 22) not in network.tried
    network.errors = {(V4, 80): REFUSED, (V4, 443): REFUSED}  # Caddy is stopped
    assert network.refusal(deployed) == ""
    network.errors = {(V4, 443): SILENT}
    assert "port 443 of web1" in network.refusal(deployed)


@pytest.mark.parametrize(
    "block", ["{% block tls %}tls /etc/site.pem /etc/site.key{% endblock %}", "{% block acme %}dns a{% endblock %}"]
)
def test_certificates_without_port_80(network: Network, block: str) -> None:
    network.errors = {(V4, 80): SILENT}
    assert network.refusal(block=block) == ""
    network.errors = {(V4, 443): SILENT}
    assert "port 443 of web1" in network.refusal(block=block)


def test_machines_behind_a_balancer(network: Network) -> None:
    assert network.refusal(balancer=True) == ""
    assert network.tried == []


def test_ports_between_the_machines(network: Network) -> None:
    network.failing = {f"{V4}/20204": "blocked"}
    lines = network.refusal().splitlines()
    assert lines[0] == "web2 (b) cannot reach port 20204 of web1."
    assert "    iptables -I INPUT -p tcp -s 10.0.0.1,10.0.0.2 -m multiport --dports 20204:20223 -j ACCEPT" in lines
