"""Steps of test_first_year.py: the machines keep their records in BIND, whichever of them fails."""

import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.support.machine import wait_until
from tests.support.name_server import SECRET, TOKEN, named_command
from tests.system.deploy.guestbook import ALL, FIRST, add_data_and_secrets, page, primary, wait_for_problems
from tests.system.deploy.machines import COMPUTER, Machines, address, address6, run
from tests.system.deploy.project import DOMAIN, SETTINGS, Project, request

WWW = f"www.{DOMAIN}"
OLD_SITE = '@ A 10.0.0.99\n@ TXT "kept"\nwww CNAME @\nmail A 10.0.0.98'
VISITS = f"""
import requests, signal, sys
for domain in ["{DOMAIN}", "{WWW}"] * 10:
    signal.alarm(20)
    requests.post(f"https://{{domain}}/", {{"text": "by name"}}, verify=sys.argv[1]).raise_for_status()
"""


def records(machines: Machines, name: str = DOMAIN) -> set[str]:
    found = subprocess.run([*machines.enter(machines.computer), "getent", "ahosts", name], capture_output=True)
    return {line.split()[0] for line in found.stdout.decode().splitlines()}


def addresses(*numbers: int) -> set[str]:
    return {each(number) for number in numbers for each in (address, address6)}


def wait_for_records(machines: Machines, *numbers: int, names: Sequence[str] = (DOMAIN, WWW)) -> None:
    def found() -> list[set[str]]:
        time.sleep(0.3)
        return [records(machines, name) for name in names]

    wanted = [addresses(*numbers)] * len(names)
    wait_until(lambda: found() == wanted, f"the records name {numbers}", timeout=180, context=lambda: str(found()))


def visit_by_name(machines: Machines) -> None:
    """Each visit uses a new connection. One that tried a dead address would take too long."""
    run(*machines.enter(machines.computer), sys.executable, "-c", VISITS, machines.directory / "root.pem")


@contextmanager
def dropping(machines: Machines, number: int, packets: str) -> Iterator[None]:
    chain = f"add chain inet t c {{ type filter hook input priority 0; iif lo accept; {packets} drop; }}"
    machines.run(number, f"nft 'add table inet t; {chain}'")
    yield
    machines.run(number, "nft delete table inet t")


def start_name_server(machines: Machines) -> None:
    machines.has_ipv6 = True
    machines.set_hosts({})
    machines.start_on_computer(named_command(machines.directory / "bind", DOMAIN, OLD_SITE, COMPUTER), "named.log")
    wait_until(lambda: records(machines), "BIND answers", context=(machines.directory / "named.log").read_text)


def hand_over_the_domain(project: Project, machines: Machines) -> None:
    """The first deploy. The domain still points to the old site."""
    machines.preinstall()
    start_name_server(machines)
    machines.boot(*ALL)
    add_data_and_secrets(project)
    project.write(".env.production", f"LITEFS_DNS_AUTH_TOKEN={TOKEN}\nLITEFS_DNS_DDNS_SERVER={COMPUTER}\n")
    project.write_first_settings(*FIRST, "--dns=ddns", "--copy-data")
    project.replace(SETTINGS, f'["{DOMAIN}"]', f'["{DOMAIN}", "{WWW}"]')
    project.append(SETTINGS, 'LITEFS_DEPLOY["DNS_TTL"] = 2')  # commands wait that long before they stop a machine

    output = project.deploy("--copy-data", answers="n\n", code=1)
    for line in ("remove  A 10.0.0.99", f"remove  CNAME {DOMAIN}.", "create  A 10.0.0.2", "create  AAAA fd00::3"):
        assert f"\n  {line}\n" in output
    assert records(machines) == {"10.0.0.99"}

    output = project.deploy_healthy("--copy-data", answers="y\n")
    assert f"Testing the DNS provider with a temporary name in {DOMAIN}" in output
    assert "W115" not in output
    assert records(machines) == records(machines, WWW) == addresses(1, 2, 3)
    assert records(machines, f"mail.{DOMAIN}") == {"10.0.0.98"}

    as_site = "setpriv --reuid=litefs-site --regid=litefs-site --init-groups"
    readable = f"grep -rlsF '{SECRET}' /etc /srv/litefs-site/releases /var/lib/litefs-site /run /proc/[0-9]*/environ"
    assert machines.ssh(1, f"{readable} --devices=skip").stdout == "/etc/litefs-site/dns.json\n"
    assert machines.ssh(1, f"{as_site} cat /etc/litefs-site/dns.json").returncode
    assert machines.run(1, f"cd /; {as_site} find /srv/litefs-dns -writable") == ""
    assert SECRET not in output + machines.run(1, "journalctl")
    assert machines.ssh(1, f"zgrep -qF '{SECRET}' /srv/litefs-site/current/archive.tar.gz").returncode == 1


def lose_the_primary(project: Project, machines: Machines) -> None:
    lost = primary(machines)
    began = time.monotonic()
    machines.cut_power(lost)
    wait_for_records(machines, *machines.running)
    # check_duration() would repeat the whole story.
    assert time.monotonic() - began < 30
    visit_by_name(machines)


def return_and_get_a_certificate(project: Project, machines: Machines) -> None:
    """While one machine is dead, another one is out of the records, and gets new certificates."""
    kept, hidden = machines.running
    (lost,) = set(ALL) - {kept, hidden}
    storage = "/var/lib/caddy/.local/share/caddy"
    serials = f"cat {storage}/certificates/*/*/*.crt | sha256sum"
    with dropping(machines, hidden, "tcp dport { 80, 443 }"):
        wait_for_records(machines, kept)
        wait_for_problems(machines, kept, "address-down")
        before = machines.run(hidden, serials)
        machines.run(hidden, f"rm -r {storage}/certificates; systemctl restart caddy")
        serves = " && ".join(f"curl -fks --resolve {it}:443:127.0.0.1 https://{it}/" for it in (DOMAIN, WWW))
        wait_until(lambda: machines.ssh(hidden, f"sleep 1; {serves}").returncode == 0, "it has certificates")
        assert machines.run(hidden, serials) != before
        assert records(machines) == addresses(kept)
    machines.boot(lost)
    wait_until(lambda: request(machines, lost)[0] == 200, "it serves")
    assert address(lost) not in records(machines)
    wait_for_records(machines, 1, 2, 3)


def cut_the_primary_off(project: Project, machines: Machines) -> None:
    """The primary loses the other machines, but not its visitors or the name server. At first, that hangs."""
    named = machines.servers["named.log"]
    cut_off = primary(machines)
    others = [number for number in ALL if number != cut_off]
    logged = len((machines.directory / "named.log").read_text())
    with dropping(machines, cut_off, "tcp dport { 20204, 20205 } drop; tcp sport { 20204, 20205 }"):
        named.send_signal(signal.SIGSTOP)
        try:
            wait_until(lambda: request(machines, others[0], text="majority")[0] == 200, "the others write")
            wait_for_problems(machines, others[0], "dns-fails")
            assert request(machines, others[1], text="undisturbed")[0] == 200
        finally:
            named.send_signal(signal.SIGCONT)
        wait_for_records(machines, *others)
        assert request(machines, cut_off, "/static/first.css")[0] == 200  # it runs, but has no primary for a view
        assert request(machines, cut_off, "/litefs/serving?lag=10s") == (503, '{"serving": false}')

        # As by a late request of the former primary.
        late = f"update delete {DOMAIN} A {address(others[0])}\nupdate add {DOMAIN} 60 A {address(cut_off)}"
        run(*machines.enter(machines.computer), "nsupdate", "-y", TOKEN, input=f"server 127.0.0.1\n{late}\nsend\n")
        wait_for_records(machines, *others)
    # BIND logs the sender of each update.
    updates = (machines.directory / "named.log").read_text()[logged:]
    senders = set(re.findall(r" (\S+)#\d+/key site: updating zone .*deleting", updates))
    assert senders <= {"127.0.0.1", *map(address, others)}
    assert len(senders) > 1


def replace_a_machine(project: Project, machines: Machines) -> None:
    """This computer lacks the token."""
    machines.cut_power(3)
    wait_until(lambda: request(machines, 1, text="without web3")[0] == 200, "the others write")
    machines.boot(5)
    project.replace(SETTINGS, address(3), address(5))
    (project.path / ".env.production").unlink()
    assert "DNS records of" not in project.deploy_healthy("replace", "web3")
    assert records(machines) == records(machines, WWW) == addresses(1, 2, 5)
    assert page(machines, 5)["entry"] == "web3"
    visit_by_name(machines)
