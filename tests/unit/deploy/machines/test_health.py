"""Visits over real TLS on the loopback interface. A mock answers in place of ssh."""

import ssl
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.deploy import layout
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.common.visit import Findings
from litefs_django.deploy.errors import DeployError, Unreachable
from litefs_django.deploy.machines import domains, health
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.cluster_status import Node, Status
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.records.files import State
from litefs_django.deploy.records.plan import Record
from tests.support.local_server import LocalServer

IDENTITY = issue_for_https("web1", ("secret",), "localhost")
RELEASE = Mock(domain="localhost", other_domains=[], check_path="/")
CLOSED = "127.0.0.2"


class Site(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200 if self.headers["Host"] == "localhost" else 400)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(b'<script src="http://other.test/a.js">' if self.path == "/flawed" else b"")


@pytest.fixture(autouse=True)
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """This computer has no authorities."""
    (tmp_path / "key.pem").write_text(IDENTITY.key_and_certificate)
    context, server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), LocalServer(Site)
    context.load_cert_chain(tmp_path / "key.pem")
    server._server.socket = context.wrap_socket(server._server.socket, server_side=True)
    monkeypatch.setattr(layout, "PUBLIC_PORT", server._server.server_port)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))
    monkeypatch.setattr(domains, "addresses_of", lambda domain: ["127.0.0.1"])
    with server:
        yield


def cluster(address: str = "127.0.0.1", *, balancer: bool = False, tls: str = "", caddy: bytes = b"active") -> Cluster:
    """With a `tls` block, the machine lacks the authority, too."""
    machine = Mock(address=address, facts=Facts(generation=1), is_witness=False)
    machine.name = "web1"
    machine.call.side_effect = lambda program, *arguments, **options: caddy if program == "systemctl" else b""
    machine.ask.return_value = tls or IDENTITY.authorities
    found = Cluster(DeploySettings(domains=["localhost"], machines={}, balancer=balancer), Mock())
    found.machines, found.status = [machine], Status(nodes=[Node(name="web1", role="primary")])
    return found


def test_authorities_of_the_machine() -> None:
    assert health.visit_site(cluster(), RELEASE) == ([], [], [])


@pytest.mark.parametrize("tls", ["tls internal", "issuer acme {\n dir https://authority.test/"])
def test_own_authority(tls: str) -> None:
    problems, (warning,), _ = health.visit_site(cluster(tls=tls), RELEASE)
    assert not problems
    assert "was not verified" in warning


@pytest.mark.parametrize("tls", ["issuer acme {", "issuer acme {\n dir https://acme-staging.test/"])
def test_unknown_authority(tls: str) -> None:
    assert "is not valid" in health.visit_site(cluster(tls=tls), RELEASE)[0][0]


def test_closed_port() -> None:
    port, records = health.visit_site(cluster(CLOSED), RELEASE)[0]
    assert "firewall" in port
    assert "points to no machine" in records


def test_a_machine_with_the_name_of_the_dns_provider(monkeypatch: pytest.MonkeyPatch) -> None:
    dns_status = Mock()
    dns_status.read_states.return_value = []
    dns_status.check_records.return_value = Findings(warnings=["A record is missing."])
    monkeypatch.setattr(health, "dns_status", dns_status)
    named = cluster()
    named.deploy = replace(named.deploy, dns="hetzner")
    named.machines[0].name = "hetzner"
    problems, warnings, _ = health.visit_site(named, Mock(domain="localhost", other_domains=[], check_path="/flawed"))
    assert [problem.partition(":")[0] for problem in problems] == ["hetzner"]
    assert warnings == ["DNS at hetzner: A record is missing."]


def test_old_records_in_the_cache() -> None:
    problems, (warning,), _ = health.visit_site(cluster(CLOSED), RELEASE, has_new_records=True)
    assert len(problems) == 1
    assert "does not see the new records" in warning


def test_ssh_uses_a_private_address() -> None:
    private = cluster(CLOSED)
    private.machines[0].facts = Facts(addresses=["127.0.0.1"])
    assert health.visit_site(private, RELEASE) == ([], [], [])


def test_a_machine_that_hangs_is_not_visited() -> None:
    site = cluster(CLOSED)
    site.machines[0].facts = Facts(addresses=[CLOSED])
    assert "firewall" not in str(health.visit_site(site, RELEASE, hanging=site.machines).problems)


def test_balancer() -> None:
    problems, (warning,), _ = health.visit_site(cluster(CLOSED, balancer=True), RELEASE)
    assert not problems
    assert "through its domain" in warning
    assert "Caddy is not running" in health.visit_site(cluster(CLOSED, balancer=True, caddy=b"inactive"), RELEASE)[0][0]


def compare(
    monkeypatch: pytest.MonkeyPatch, site: Cluster, *addresses: str, states: list[State] | None = None
) -> domains.Comparison:
    """The first domain has only the machine's record. localhost, the second, has these."""
    records = {"first.test": [site.machines[0].address], "localhost": list(addresses)}
    monkeypatch.setattr(domains, "addresses_of", records.get)
    return domains.compare_records(site, ["localhost"] if site.deploy.balancer else records, states or [])


@pytest.mark.parametrize(("address", "kind"), [(CLOSED, "A"), ("::1", "AAAA")])
def test_a_record_of_no_machine(monkeypatch: pytest.MonkeyPatch, address: str, kind: str) -> None:
    (wrong,) = compare(monkeypatch, cluster(), "127.0.0.1", address).wrong
    assert f"localhost also points to {address}, where no machine of the site answers. Remove that {kind} " in wrong


def test_a_former_server_with_a_valid_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    (wrong,) = compare(monkeypatch, cluster(CLOSED), CLOSED, "127.0.0.1").wrong
    assert "points to 127.0.0.1" in wrong


def test_the_records_of_a_dead_machine_are_not_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    site, dead = cluster(), Mock(is_witness=False)
    site.absent = {dead: Unreachable()}
    found = compare(monkeypatch, site, "127.0.0.1", CLOSED, "::1")
    assert not found.wrong
    assert len(found.warnings) == 2


def test_machines_without_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    site = cluster()
    for name, addresses in {"web2": ["10.0.0.2", "1.2.3.2", "2a01::2"], "web3": ["1.2.3.3", "2a01::3"]}.items():
        site.machines.append(Mock(address=addresses[0], facts=Facts(addresses=addresses), is_witness=False))
        site.machines[-1].name = name
    warnings = compare(monkeypatch, site, "127.0.0.1", "1.2.3.2", "2a01::3").warnings
    assert [warning.partition(". Without")[0] for warning in warnings] == [
        "first.test has no A record for 1.2.3.2 (web2), 1.2.3.3 (web3)",
        "localhost has no A record for 1.2.3.3 (web3)",
        "localhost has no AAAA record for 2a01::2 (web2)",
    ]


def test_records_of_a_balancer(monkeypatch: pytest.MonkeyPatch) -> None:
    site = cluster("127.0.0.3", balancer=True)
    assert compare(monkeypatch, site, "127.0.0.1") == domains.Comparison()
    assert compare(monkeypatch, site).lost == ["localhost"]
    found = compare(monkeypatch, site, "127.0.0.1", CLOSED, "127.0.0.3")
    assert [CLOSED in text for text in found.wrong] == [True]
    assert ["past the balancer" in text for text in found.warnings] == [True]
    monkeypatch.setattr(domains, "has_route", lambda address: address != "::1")
    assert compare(monkeypatch, site, "127.0.0.1", "::1") == domains.Comparison()


def test_managed_records(monkeypatch: pytest.MonkeyPatch) -> None:
    site = cluster()
    site.deploy = replace(site.deploy, dns="hetzner")
    own, foreign, former, cached = (f"127.0.0.{number}" for number in (1, 2, 3, 4))
    listed = {"localhost": [Record("A", address) for address in (own, foreign, former)]}
    state = State(expires=0, view={}, addresses=[own], records=listed, unsettled=[former])
    found = compare(monkeypatch, site, own, foreign, cached, states=[state])
    assert [foreign in text for text in found.wrong] == [True]
    assert [cached in text for text in found.warnings] == [True]


def test_only_new_flaws_stop_a_deploy() -> None:
    release, old = Mock(domain="localhost", other_domains=[], check_path="/flawed"), {"http://other.test/a.js": "old"}
    health.refuse_new_flaws(cluster(), release, old)
    health.refuse_new_flaws(cluster(CLOSED), release, {"b": "new"})
    with pytest.raises(DeployError, match="visitors:\n- new\n\n"):
        health.refuse_new_flaws(cluster(), release, old | {"b": "new"})
