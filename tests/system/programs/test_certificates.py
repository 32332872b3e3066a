"""Certificates with the real Caddy, its templates and machine.sh, and two Pebbles for production and staging.

A machine is a network and a mount namespace. Scripts stand in for systemd and its journal, which
tests/system/deploy/test_bad_luck.py uses.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from litefs_django.cluster.peers.certificates import issue_for_https
from litefs_django.deploy.common.configuration import DeploySettings
from litefs_django.deploy.errors import DeployError
from litefs_django.deploy.layout import SiteLayout
from litefs_django.deploy.machines import certificates
from litefs_django.deploy.machines import machine as machine_module
from litefs_django.deploy.machines.cluster import Cluster
from litefs_django.deploy.machines.machine import Machine
from tests.support.caddy import caddy_program
from tests.support.machine import wait_until
from tests.support.requirements import require, require_program
from tests.system.deploy.machines import COMPUTER, Machines, address, run
from tests.system.deploy.project import DOMAIN, count_certificates, request, start_pebble
from tests.system.programs.test_caddy import render_caddyfiles
from tests.unit.deploy.disk import write

AUTHORITIES = f"""{{% extends "public.Caddyfile" %}}{{% block acme %}}dir https://{COMPUTER}:14000/dir
test_dir https://{COMPUTER}:14001/dir
trusted_roots /etc/caddy/pebble.pem{{% endblock %}}"""
MOUNTS = """
chmod -R a+rX .; chmod +x usr/local/sbin/*; chown caddy: var/lib/caddy var/log/caddy
for path in etc/caddy etc/hosts etc/systemd/system srv usr/local/sbin var/lib/caddy var/log; do
    mount --bind $path /$path
done
mount -t tmpfs none /run
"""
CADDY = (
    "setpriv --reuid=caddy --regid=caddy --clear-groups --reset-env --inh-caps=+net_bind_service "
    "--ambient-caps=+net_bind_service caddy run --config /etc/caddy/Caddyfile"
)
SYSTEMCTL = """#!/bin/sh
case $1 in
    reload) caddy reload --config /etc/caddy/Caddyfile --force 2> /srv/error ;;
    restart) touch /srv/restarted; cat /srv/error; exit 1 ;;
esac"""
CLOSE = "nft 'add table ip t; add chain ip t c { type filter hook input priority 0; tcp dport 80 reject; }'"
NO_AUTHORITY = CLOSE.replace("input", "output").replace("80", "14000")
OPEN = "nft delete table ip t"
NEW_KEY = "openssl ecparam -name prime256v1 -genkey -noout -out"
STORAGE = "/var/lib/caddy/.local/share/caddy"
TIMER = "bash /srv/shared/order-certificates"


class Network(Machines):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory, directory)
        self._caddies: dict[int, subprocess.Popen[bytes]] = {}

    def add(self, number: int, count: int) -> None:
        """Start one of `count` machines with a new disk, as a deploy leaves it before its last step."""
        stack = self.running[number] = ExitStack()
        pid = self._networks[number] = self._new_namespaces(stack)
        write(disk := self.directory / f"machine{pid}", self._files(number, count))
        link = f"ip link add port{number} master switch up type veth peer name eth0 netns {pid}"
        run(*self.enter(self.computer), *link.split())
        self.shell(number, f"ip link set eth0 address 02:00:00:00:00:0{number} up")
        self.shell(number, f"ip address add {address(number)}/24 dev eth0; cd {disk}; {MOUNTS}")
        self.shell(number, f"mount --bind {caddy_program()} /usr/bin/caddy")
        self.start_caddy(number)

    def start_caddy(self, number: int) -> None:
        pid = self._networks[number]
        with (self.directory / f"machine{pid}/srv/log").open("w") as log:
            process = self.running[number].enter_context(
                subprocess.Popen([*self.enter(pid), *CADDY.split()], stderr=log)
            )
        self.running[number].callback(process.kill)
        self._caddies[number] = process
        self.wait_for_log(number, "serving initial configuration")

    def kill_caddy(self, number: int) -> None:
        self._caddies[number].kill()
        self._caddies[number].wait()

    def _files(self, number: int, count: int) -> dict[str, str]:
        site = SiteLayout()
        hosts, name = {each: f"web{each}{site.HOST_SUFFIX}" for each in range(1, count + 1)}, f"web{number}"
        peers = [site.proxy_address(f"web{each}") for each in hosts if each != number]
        values = {"layout": site.for_templates(), "deploy": {"domains": [DOMAIN]}, "node": name, "peers": peers}
        caddyfiles = render_caddyfiles(self.directory, values)
        public = caddyfiles.pop("public.Caddyfile")
        identity = issue_for_https(name, ("secret",), hosts[number])
        return {
            **{f"etc/caddy/{file}": text for file, text in caddyfiles.items()},
            "etc/caddy/litefs-node.pem": identity.key_and_certificate,
            "etc/caddy/litefs-authority.pem": identity.authorities,
            "etc/caddy/pebble.pem": (self.wheels / "pebble.pem").read_text(),
            "etc/hosts": "".join(f"{address(each)} {host}\n" for each, host in hosts.items()),
            "etc/systemd/system/empty": "",
            "srv/etc/litefs-site/secrets": f"NODE={name}",
            "srv/etc/litefs-site/domains": f"{DOMAIN} not-public-yet.test",
            f"srv/litefs-site/releases/id/{name}/public.Caddyfile": public,
            "usr/local/sbin/journalctl": "#!/bin/sh\ncat /srv/log",
            "usr/local/sbin/systemctl": SYSTEMCTL,
            "var/lib/caddy/empty": "",
            "var/log/caddy/empty": "",
        }

    def shell(self, number: int, script: str) -> str:
        return run(*self.enter_network(number), "sh", "-ec", script)

    def log(self, number: int) -> str:
        return (self.directory / f"machine{self._networks[number]}/srv/log").read_text()

    def wait_for_log(self, number: int, text: str, count: int = 1) -> None:
        wait_until(lambda: self.log(number).count(text) >= count, text, timeout=150, context=lambda: self.log(number))

    def deploy(self) -> None:
        names = {f"web{number}": str(number) for number in sorted(self.running)}
        cluster = Cluster(DeploySettings(domains=[DOMAIN], machines=names), Mock())
        with ExitStack() as stack:
            for machine in cluster.machines:
                machine.lock("token", "someone", stack)
            certificates.open_to_visitors(cluster, "id", [DOMAIN])

    def account_key(self, number: int) -> str:
        return self.shell(number, f"cat {STORAGE}/acme/*-14000-*/users/*/*.key")

    def names_its_certificate(self, number: int) -> bool:
        """True if a renewal may name the certificate that it replaces. This Pebble cannot show that itself."""
        metadata = json.loads(self.shell(number, f"cat {STORAGE}/certificates/*/{DOMAIN}/*.json"))
        return bool(metadata["issuer_data"]["ca"])

    def is_trusted(self, number: int) -> bool:
        """True if the machine shows a certificate of production."""
        return request(self, number, "/litefs/")[0] == 404


@pytest.fixture
def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Network]:
    require("A network namespace needs root." if os.geteuid() else None)
    for program in ("caddy", "nft", "pebble"):
        require_program(program)
    script = machine_module.SCRIPT.replace("CONFIG=/etc", "CONFIG=/srv/etc") + "CONFIGS=/srv/etc; SHARED=/srv/shared"
    write(tmp_path, {"litefs_deploy/public.Caddyfile": AUTHORITIES})
    monkeypatch.setattr(machine_module, "SCRIPT", script)
    with Network(tmp_path) as network:

        def command(machine: Machine, *remote: str, **options: object) -> list[str]:
            return [*network.enter_network(int(machine.destination)), "sh", "-c", machine_module._FRAME, "sh", *remote]

        monkeypatch.setattr(Machine, "command", command)
        network.set_hosts({DOMAIN: [1]})
        start_pebble(network)
        staging = tmp_path / "staging.json"
        staging.write_text((tmp_path / "pebble.json").read_text().replace('000"', '001"'))
        variables = ["PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_VA_ALWAYS_VALID=1"]
        network.start_on_computer([*variables, "pebble", "-config", staging], "staging.log")
        yield network


def failed_deploy(network: Network) -> str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_CHALLENGE_TIME", 0)
        patch.setattr(certificates, "_RETRY_TIME", 0)
        with pytest.raises(DeployError, match=f"web1 has no certificate for {DOMAIN}") as error:
            network.deploy()
    return str(error.value)


@pytest.mark.exhaustive
def test_a_deploy_orders_again_after_caddy_has_given_up(network: Network) -> None:
    network.add(1, 1)
    network.shell(1, CLOSE)
    failed_deploy(network)
    network.wait_for_log(1, "job failed")  # after Caddy's fixed pause of a minute
    assert (count_certificates(network, "staging.log"), count_certificates(network)) == (1, 0)
    network.shell(1, OPEN)
    assert not network.is_trusted(1)
    network.deploy()
    assert network.is_trusted(1)


@pytest.mark.exhaustive
def test_orders_are_limited_and_the_timer_continues(network: Network) -> None:
    def reloads_after(minutes: int) -> int:
        """Run the timer's job as if the four orders were this old."""
        network.shell(1, f'sed -i "s/.*/$(date -d -{minutes}min +%s)/" /srv/etc/litefs-site/orders; {TIMER}')
        return network.log(1).count('"uri":"/load"')

    network.add(1, 1)
    network.shell(1, CLOSE)
    for count in range(1, 5):
        assert "has not ordered again" not in failed_deploy(network)
        network.wait_for_log(1, "will retry", count)
    reason, limit = failed_deploy(network).splitlines()[:2]
    assert "urn:ietf:params:acme:error:connection" in reason, network.log(1)
    assert f"http://{DOMAIN}:80/.well-known/acme-challenge/" in reason
    assert limit.startswith("web1 has not ordered again")
    network.shell(1, OPEN)
    assert reloads_after(50) == 4
    assert reloads_after(61) == 5
    wait_until(lambda: network.is_trusted(1), "it has a certificate")
    assert reloads_after(1000) == 5
    network.shell(1, "test ! -e /srv/etc/litefs-site/orders")


def test_the_timer_only_reloads_caddy(network: Network) -> None:
    network.add(1, 1)
    network.shell(1, NO_AUTHORITY)
    failed_deploy(network)
    mistake = "/etc/caddy/public-own.Caddyfile"
    network.shell(1, f"rm /srv/etc/litefs-site/orders; echo 'import missing' > {mistake}; ! {TIMER}")
    network.shell(1, "test ! -e /srv/restarted")
    marker = "/srv/etc/litefs-site/caddy_changed"  # of a deploy that begins while the job runs
    network.shell(1, f"rm /srv/etc/litefs-site/orders {mistake}; touch {marker}; {TIMER}; test -e {marker}")


@pytest.mark.exhaustive
def test_the_reason_is_that_of_the_last_order(network: Network) -> None:
    network.add(1, 1)
    for count, firewall in enumerate((CLOSE, f"{OPEN}; {NO_AUTHORITY}"), 1):
        network.shell(1, firewall)
        failed_deploy(network)
        network.wait_for_log(1, "will retry", count)
    assert f"{COMPUTER}:14000: connect: connection refused" in failed_deploy(network)


def test_three_machines_and_their_replacements_need_one_certificate(
    network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "_CHALLENGE_TIME", 100)
    network.set_hosts({DOMAIN: [3]})  # it passes the challenge on
    for number in (1, 2, 3):
        network.add(number, 3)
    network.deploy()
    for number in (1, 2, 3):
        network.cut_power(number)
        network.add(number, 3)
        network.deploy()
    assert all(map(network.is_trusted, (1, 2, 3)))
    assert count_certificates(network) == 1
    assert network.shell(1, "find /var/lib/caddy -name '*.key' -printf '%u %m,'") == "caddy 600," * 2
    assert len({network.account_key(number) for number in (1, 2, 3)}) == 1
    assert all(map(network.names_its_certificate, (1, 2, 3)))


def test_machines_with_accounts_of_their_own(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier release has copied no accounts, so each machine has created one for its first renewal."""
    monkeypatch.setattr(certificates, "_CHALLENGE_TIME", 100)
    for number in (1, 2):
        network.add(number, 2)
    with monkeypatch.context() as patch:
        patch.setattr(certificates._Opening, "_copy_to", lambda self, machine: False)
        network.deploy()
    first = network.account_key(1)
    assert network.account_key(2) != first
    reloads = network.log(2).count('"uri":"/load"')
    network.deploy()
    assert [network.account_key(number) for number in (1, 2)] == [first, first]
    assert [network.names_its_certificate(number) for number in (1, 2)] == [True, False]
    assert network.log(2).count('"uri":"/load"') == reloads

    # The second machine can order with that account.
    network.kill_caddy(2)
    network.shell(2, f"rm -r {STORAGE}/certificates")
    network.start_caddy(2)
    network.wait_for_log(2, "certificate obtained successfully")
    assert (network.account_key(2), network.names_its_certificate(2)) == (first, True)

    # The account of a certificate may be lost with a replaced machine.
    network.shell(1, f"rm -r {STORAGE}/acme; {TIMER}")
    assert not network.names_its_certificate(1)


@pytest.mark.exhaustive
def test_a_machine_whose_order_fails_gets_a_copy(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "_CHALLENGE_TIME", 0)
    for number in (1, 2):
        network.add(number, 2)
    network.shell(1, NO_AUTHORITY)
    network.deploy()
    assert network.is_trusted(1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("damage", [f"{NEW_KEY} acme/*/users/*/default.key", "truncate -s 0 acme/*/users/*/*"])
def test_the_accounts_of_an_old_caddy_are_usable(network: Network, damage: str) -> None:
    network.add(1, 1)
    network.deploy()
    network.kill_caddy(1)
    network.shell(1, f"cd {STORAGE}; {damage}; rm -r certificates")
    Machine("web1", "1", is_witness=False).call("convert_caddy_storage")
    network.start_caddy(1)
    wait_until(lambda: count_certificates(network) == 2, "it has a new certificate", context=lambda: network.log(1))
