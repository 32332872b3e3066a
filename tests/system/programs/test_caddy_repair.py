"""The real Caddy starts, and serves, with the files that a power cut can leave.

The test runs the commands of the unit itself. tests/system/deploy/test_upgrade.py uses systemd.
"""

import shlex

import pytest

from litefs_django.deploy.machines.machine import Machine
from litefs_django.deploy.rollout.installing import CADDY_REPAIR
from tests.support.machine import wait_until
from tests.system.deploy.project import DOMAIN, count_certificates
from tests.system.programs.test_certificates import NEW_KEY, STORAGE, Network
from tests.system.programs.test_certificates import network as network

UNIT = "/etc/systemd/system/caddy.service.d/litefs-repair.conf"
CERTIFICATE = f"certificates/*/{DOMAIN}/*"
AUTHORITY = "pki/authorities/local"
EMPTY_LOCK = f"mkdir -p locks; touch locks/issue_cert_{DOMAIN}.lock"


def as_caddy(network: Network, script: str) -> str:
    return network.shell(
        1, f"cd {STORAGE}; setpriv --reuid=caddy --regid=caddy --clear-groups sh -ec {shlex.quote(script)}"
    )


def install_repair() -> None:
    Machine("web1", "1", is_witness=False).call("install_shared_units", "", data=CADDY_REPAIR)


def restart_after(network: Network, damage: str) -> None:
    network.kill_caddy(1)
    as_caddy(network, f"{damage}; $(sed -n 's/^ExecStartPre=-//p' {UNIT})")
    network.start_caddy(1)


def wait_until_trusted(network: Network) -> None:
    wait_until(lambda: network.is_trusted(1), "it has a certificate", context=lambda: network.log(1))


def test_a_cut_between_a_key_and_its_certificate(network: Network) -> None:
    network.add(1, 1)
    install_repair()
    network.deploy()
    restart_after(network, "true")
    wait_until_trusted(network)
    assert count_certificates(network) == 1
    restart_after(network, f"{NEW_KEY} {CERTIFICATE}.key; {EMPTY_LOCK}")
    wait_until_trusted(network)
    assert count_certificates(network) == 2


@pytest.mark.exhaustive
def test_local_authority(network: Network) -> None:
    def root_after(damage: str) -> str:
        restart_after(network, damage)
        visit = f"curl -s --noproxy '*' --cacert {AUTHORITY}/root.crt --resolve own.test:443:127.0.0.1 https://own.test"
        wait_until(
            lambda: as_caddy(network, f"{visit} || true") == "hello", "it serves", context=lambda: network.log(1)
        )
        return as_caddy(network, f"cat {AUTHORITY}/root.crt")

    network.add(1, 1)
    install_repair()
    network.shell(1, r"printf 'own.test {\ntls internal\nrespond hello\n}\n' > /etc/caddy/public.Caddyfile")
    network.shell(1, r"sed -i 's/^\tgrace_period/\tskip_install_trust\n&/' /etc/caddy/Caddyfile")
    network.shell(1, f"install -d -o caddy {STORAGE}")
    root = root_after("true")
    assert root_after(f"{NEW_KEY} {AUTHORITY}/intermediate.key") == root
