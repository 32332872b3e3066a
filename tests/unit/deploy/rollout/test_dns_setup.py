"""The deploy's part in DNS, with mocks in place of the machines and the provider."""

import json
import re
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock, call

import pytest

from litefs_django.deploy.common.configuration import DeploySettings, parse_deploy_settings
from litefs_django.deploy.common.visit import Findings
from litefs_django.deploy.errors import DeployError, ProviderError
from litefs_django.deploy.machines import dns_status
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.facts import Facts
from litefs_django.deploy.machines.public_side import public_addresses
from litefs_django.deploy.packing.environment_file import dns_options, readable_variables
from litefs_django.deploy.records.files import Config, State
from litefs_django.deploy.records.plan import Record
from litefs_django.deploy.records.providers import check_options
from litefs_django.deploy.records.request import Listing, request
from litefs_django.deploy.rollout import dns_setup
from litefs_django.health.rules import Rule
from tests.support.machine import ROOT

A, B = "192.0.2.1", "192.0.2.2"
DEPLOYED = Config(
    provider="hetzner", options={"auth_token": "t"}, ttl=60, zones={"a.test": "z"}, machines={"web1": [A]}
)
SETTINGS = {"DOMAINS": ["a.test"], "MACHINES": {"web1": "root@a.test"}}


@pytest.mark.parametrize(
    ("ssh", "interfaces", "expected"),
    [
        ("1.2.3.4", "10.0.0.1 1.2.3.5 2a01::1 2a01::2", "1.2.3.4 2a01::1"),
        ("100.64.0.1", "172.17.0.1 1.2.3.4 fd00::1", "1.2.3.4"),
        ("2a01::1", "10.0.0.1 2a01::1", "2a01::1"),
        ("10.0.0.1", "172.17.0.1 10.0.0.1 fe80::1%eth0 fd00::1", "10.0.0.1 fd00::1"),
        ("10.0.0.1", "10.0.0.1 2a01::1", "2a01::1"),
    ],
)
def test_public_addresses(ssh: str, interfaces: str, expected: str) -> None:
    assert public_addresses(ssh, interfaces.split()) == expected.split()


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"DNS": "Hetzner"}, "in lower case"),
        ({"DNS": {"PROVIDER": "hetzner"}}, "the name of a provider"),
        ({"DNS_TTL": "60"}, "a number of seconds"),
        ({"DNS_TTL": True}, "a number of seconds"),
        ({"DNS": "hetzner", "BALANCER": True}, "Use only one of them"),
        *(({"TRUSTED_PROXIES": it}, "addresses or networks") for it in ("10.0.0.1", ["lb"], ["0.0.0.0/0"], [1])),
        ({"TRUSTED_PROXIES": ["10.0.0.1/24"]}, "addresses or networks"),
    ],
)
def test_bad_settings(values: dict[str, Any], message: str) -> None:
    with pytest.raises(DeployError, match=message):
        parse_deploy_settings(SETTINGS | values)


@pytest.mark.parametrize(
    ("provider", "options", "message"),
    [
        ("hetzer", {}, "Did you mean 'hetzner'"),
        ("godaddy", {}, "rewrites the records of other domains"),
        ("qcloud", {}, r'pip install "dns-lexicon\[qcloud\]"'),
        ("hetzner", {}, "needs credentials. In .env, set those that your account needs: LITEFS_DNS_AUTH_TOKEN."),
        ("hetzner", {"token": "t"}, "does not read LITEFS_DNS_TOKEN. "),
    ],
)
def test_bad_provider(provider: str, options: dict[str, str], message: str) -> None:
    with pytest.raises(DeployError, match=message):
        check_options(provider, options, ".env")


def test_the_site_does_not_get_the_token(tmp_path: Path) -> None:
    (path := tmp_path / "env").write_text("A=1\nLITEFS_DNS_AUTH_TOKEN='t #1'\nLITEFS_DNS_ZONE_ID=\n")
    assert readable_variables(path) == {"A": "1"}
    assert dns_options(path) == {"auth_token": "t #1"}


def cluster_with(file: Config | State | None, address: str = A, domains: str = "a.test") -> Cluster:
    machine = Mock(address=address, is_witness=False, facts=Facts(generation=1, has_dns=True))
    machine.name, machine.ask.return_value = "web1", file.as_text() if file else ""
    cluster = Cluster(DeploySettings(domains=domains.split(), machines={"web1": "x"}, dns="hetzner"), Mock())
    cluster.machines = [machine]
    return cluster


def check_records(state: State) -> Findings:
    cluster = cluster_with(state)
    return dns_status.check_records(cluster, dns_status.read_states(cluster))


def configured(cluster: Cluster) -> list[Config | None]:
    calls = cluster.machines[0].change.call_args_list
    return [Config.parse(each.kwargs["data"]) for each in calls if each.args[0] == "configure_dns"]


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr("litefs_django.deploy.packing.own_package.make_wheel", bytes)
    monkeypatch.setattr(dns_setup, "request", provider := Mock(side_effect=ProviderError("down")))
    return provider


def test_a_replacement_needs_neither_the_provider_nor_the_token(provider: Mock, tmp_path: Path) -> None:
    cluster = cluster_with(DEPLOYED, B)
    setup = dns_setup.DnsSetup(cluster, MagicMock(), tmp_path)
    setup.check()
    assert not setup.has_new_domains
    setup.install(Mock())
    setup.hand_over()
    assert configured(cluster) == [replace(DEPLOYED, machines={"web1": [B]}, former=[A], node="web1", serial=1)]
    assert setup.changed_addresses == {A, B}


def test_the_service_gets_the_version_of_the_release(provider: Mock, tmp_path: Path) -> None:
    """The commands that would change this computer only print their arguments."""
    wheel = tmp_path / "releases/old/litefs_django-0.0.1-py3-none-any.whl"
    wheel.parent.mkdir(parents=True)
    wheel.touch()
    cluster = cluster_with(DEPLOYED)
    setup = dns_setup.DnsSetup(cluster, MagicMock(), tmp_path)
    setup.check()
    setup.install(Mock(id="old"))
    call = cluster.machines[0].change.call_args_list[0].args
    script = (ROOT / "litefs_django/deploy/as_root/machine.sh").read_text()
    (function,) = re.findall(r"(?ms)^install_dns\(\).*?^}", script)
    fakes = "".join(
        f'{name}() {{ echo "$@"; }}\n' for name in ("exclusively", "install", "quietly", "rm", "sync", "touch")
    )
    places = dict.fromkeys(("CONFIG", "DNS", "SITE"), str(tmp_path))
    output = subprocess.check_output(["bash", "-c", f'{fakes}{function}\n"$@"', "-", *call], env=places, text=True)
    assert f" {wheel}[dns] dns-lexicon[" in output


def test_a_machine_behind_nat_keeps_its_address(provider: Mock, tmp_path: Path) -> None:
    setup = dns_setup.DnsSetup(
        cluster_with(replace(DEPLOYED, machines={"web1": ["1.2.3.4"]}), "10.0.0.1"), Mock(), tmp_path
    )
    setup.check()
    assert setup.changed_addresses == set()


def test_a_machine_that_was_away_has_an_old_token(provider: Mock, tmp_path: Path) -> None:
    cluster, newer = cluster_with(DEPLOYED), replace(DEPLOYED, options={"auth_token": "new"}, former=[], serial=1)
    cluster.machines += cluster_with(newer).machines
    setup = dns_setup.DnsSetup(cluster, MagicMock(), tmp_path)
    setup.check()
    setup.install(Mock())
    assert configured(cluster) == [replace(newer, node="web1")]


def test_a_new_token_is_tried(provider: Mock, tmp_path: Path) -> None:
    (tmp_path / ".env.production").write_text("LITEFS_DNS_AUTH_TOKEN=new")
    with pytest.raises(DeployError, match=r"Cannot read the records of a\.test at hetzner: down"):
        dns_setup.DnsSetup(cluster_with(DEPLOYED), Mock(), tmp_path).check()
    provider.side_effect = [Listing("z", []), ProviderError("read-only")]
    (setup := dns_setup.DnsSetup(cluster_with(DEPLOYED), MagicMock(), tmp_path)).check()
    with pytest.raises(DeployError, match="The machines keep their token"):
        setup.prove()


def test_the_machines_get_a_new_domain_only_after_its_handover(provider: Mock, tmp_path: Path) -> None:
    cluster = cluster_with(DEPLOYED, domains="a.test b.test")
    setup = dns_setup.DnsSetup(cluster, MagicMock(), tmp_path)
    provider.side_effect = [Listing("b.test", [Record("A", B)]), ProviderError("read-only")]
    setup.check()
    assert setup.has_new_domains
    setup.install(Mock())
    with pytest.raises(DeployError, match=r"Cannot change the records of b\.test(?s:.*)records were: A 192\.0\.2\.2"):
        setup.hand_over()
    assert configured(cluster) == [replace(DEPLOYED, former=[], node="web1")]


def test_ctrl_c_shows_a_failed_undo_and_the_old_records(provider: Mock, tmp_path: Path) -> None:
    console = MagicMock()
    setup = dns_setup.DnsSetup(cluster_with(DEPLOYED, domains="a.test b.test"), console, tmp_path)
    interrupt = KeyboardInterrupt()
    interrupt.add_note("The undo has failed")
    provider.side_effect = [Listing("b.test", [Record("A", B)]), interrupt]
    setup.check()
    setup.install(Mock())
    with pytest.raises(KeyboardInterrupt):
        setup.hand_over()
    assert f"The undo has failed. Its records were: A {B}" in console.note.call_args.args[0]


def test_ctrl_c_lets_the_job_undo_its_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    result = b'{"error": "interrupted. The undo has failed", "retry_after": 0, "has_fix": false}'
    child = Mock(returncode=0, communicate=Mock(side_effect=[KeyboardInterrupt, (result, None)]))
    monkeypatch.setattr("subprocess.Popen", Mock(return_value=nullcontext(child)))
    with pytest.raises(KeyboardInterrupt) as interrupt:
        request("adopt", DEPLOYED, "a.test")
    assert child.mock_calls[-2:] == [call.terminate(), call.communicate()]
    assert interrupt.value.__notes__ == ["interrupted. The undo has failed"]


@pytest.mark.parametrize(("first", "reason"), [("SIGALRM", "timed out"), ("SIGTERM", "interrupted")])
def test_ctrl_c_does_not_end_an_undo(first: str, reason: str) -> None:
    """The job's real process, in which a function stands in for the provider."""
    code = f"""if True:
        import signal
        from litefs_django.deploy.records import job
        def run(*arguments):
            try:
                signal.raise_signal(signal.{first})
            except job.ProviderError as error:
                signal.raise_signal(signal.SIGTERM)
                return str(error)
        job.run = run
        job.main()
    """
    order = json.dumps({"job": "adopt", "config": DEPLOYED.as_text(), "domain": "a.test", "verdicts": {}})
    assert json.loads(subprocess.check_output([sys.executable, "-c", code], input=order, text=True)) == reason


def test_each_new_zone_is_proven_once(provider: Mock, tmp_path: Path) -> None:
    setup = dns_setup.DnsSetup(cluster_with(DEPLOYED, domains="a.test b.test www.b.test c.test"), MagicMock(), tmp_path)
    provider.side_effect = [*(Listing(f"{zone}.test", []) for zone in "bbcb"), ProviderError("read-only")]
    setup.check()
    with pytest.raises(DeployError, match=r"records of c\.test at hetzner: read-only\.\nThe domain is unchanged"):
        setup.prove()
    proven = [config.zones[name] for (job, config, name, _), _ in provider.call_args_list if job == "prove"]
    assert proven == ["b.test", "c.test"]


@pytest.mark.parametrize("at_once", [True, False])
def test_a_moment_without_an_address_needs_a_person(provider: Mock, tmp_path: Path, at_once: bool) -> None:
    setup = dns_setup.DnsSetup(cluster_with(DEPLOYED, domains="b.test"), console := Mock(), tmp_path)
    provider.side_effect = [Listing("b.test", [Record("CNAME", "a.test.")], replaces_at_once=at_once)]
    setup.check()
    setup.confirm()
    assert console.insist.called != at_once


@pytest.mark.parametrize(
    ("records", "flaw", "warning"),
    [
        ([Record("A", A, 60)], "", ""),
        ([Record("A", A, 300)], "", "for 300 s"),
        ([Record("A", B)], "points to none", ""),
        (None, "No machine manages the records", ""),
    ],
)
def test_status(records: list[Record] | None, flaw: str, warning: str) -> None:
    listed = {} if records is None else {"a.test": records}
    found = check_records(State(expires=0, view={}, addresses=[A], records=listed))
    assert [flaw in each for each in found.flaws.values()] == ([True] if flaw else [])
    assert [warning in each for each in found.warnings] == ([True] if warning else [])


def test_status_of_a_failing_provider_or_probe() -> None:
    state = State(expires=0, view={}, addresses=[A], problems=[Rule.DNS_FAILS.problem("Expired.")])
    assert check_records(state).flaws["dns"].endswith(" Expired.")
    state = replace(state, problems=[], records={"a.test": [Record("A", A)]}, unsettled=[A])
    assert check_records(state).flaws["dns"].startswith("No address")
